"""Defaults and validation of client, producer and consumer settings. Times are in milliseconds and sizes in bytes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from flyq.model.errors import UsageError
from flyq.model.limits import (
    KIB,
    MAX_FETCH_BYTES,
    MAX_GROUP_ID,
    MAX_IDEMPOTENT_DELIVERY_MS,
    MAX_INSTANCE_ID,
    MAX_PAYLOAD,
    MAX_RACK_LENGTH,
    MAX_TRANSACTIONAL_ID,
    MIB,
)
from flyq.model.messages.core import ISOLATION_LEVELS, READ_COMMITTED, READ_UNCOMMITTED
from flyq.records.formats.compression import codec_number

ACKS: Mapping[int | str, int] = {0: 0, "0": 0, 1: 1, "1": 1, -1: -1, "-1": -1, "all": -1}
"""Maps each accepted spelling of `acks` to its value on the wire (L6)."""

DEFAULT_REQUEST_BYTES = 4 * MIB
DEFAULT_CLOSE_TIMEOUT_MS = 5_000
DEFAULT_DELIVERY_TIMEOUT_MS = 120_000

OFFSET_RESET_POLICIES = ("earliest", "latest", "none")


def _require_at_least(settings: Any, minimum: int, *names: str) -> None:
    for name in names:
        value = getattr(settings, name)
        if isinstance(value, bool) or not isinstance(value, (int, float)) or value < minimum:
            raise UsageError(f"{name} must be a number of at least {minimum}, not {value!r}")


def reads_uncommitted(isolation_level: str) -> bool:
    """Return whether the isolation level includes open and aborted transactions. Raises `UsageError`."""
    if isolation_level not in ISOLATION_LEVELS:
        raise UsageError(f"isolation_level must be one of {', '.join(ISOLATION_LEVELS)}, not {isolation_level!r}")
    return isolation_level == READ_UNCOMMITTED


class ClientSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Client settings; see docs/reference/client.md."""

    client_id: str = ""
    request_timeout_ms: int = 30_000
    connect_timeout_ms: int = 10_000
    retry_backoff_ms: int = 50
    retry_backoff_max_ms: int = 1_000
    metadata_max_age_ms: int = 60_000
    close_timeout_ms: int = DEFAULT_CLOSE_TIMEOUT_MS
    has_explicit_close_timeout: bool | None = None
    """Whether the application chose `close_timeout_ms`. With None, any value other than the default counts."""
    rack: str = ""

    def __post_init__(self) -> None:
        _require_at_least(
            self, 1, "request_timeout_ms", "connect_timeout_ms", "retry_backoff_ms", "retry_backoff_max_ms"
        )
        _require_at_least(self, 1, "metadata_max_age_ms")
        _require_at_least(self, 0, "close_timeout_ms")
        if not isinstance(self.client_id, str) or len(self.client_id) > 255:
            raise UsageError("client_id must be a string of at most 255 characters")
        if not isinstance(self.rack, str) or len(self.rack) > MAX_RACK_LENGTH or not self.rack.isprintable():
            raise UsageError(f"rack must be a string of at most {MAX_RACK_LENGTH} printable characters")

    @property
    def closes_on_silence(self) -> bool:
        """Whether `close_timeout_ms` measures the brokers' silence at a producer's normal end, not the total time."""
        if self.has_explicit_close_timeout is None:
            return self.close_timeout_ms == DEFAULT_CLOSE_TIMEOUT_MS
        return not self.has_explicit_close_timeout


class ProducerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Producer settings; see docs/reference/client.md."""

    acks: int | str = "all"
    enable_idempotence: bool | None = None
    linger_ms: float = 0
    adaptive_batching: bool = False
    batch_size: int = MIB
    buffer_memory: int = 64 * MIB
    max_in_flight: int = 5
    max_request_bytes: int = DEFAULT_REQUEST_BYTES
    max_record_bytes: int = MAX_PAYLOAD
    compression: str = "none"
    delivery_timeout_ms: int = DEFAULT_DELIVERY_TIMEOUT_MS
    partitioner: str = ""
    transactional_id: bytes | None = None
    transaction_timeout_ms: int = 60_000
    raise_errors: bool = True
    has_explicit_delivery_timeout: bool | None = None
    """Whether the application chose `delivery_timeout_ms`. With None, any value other than the default counts."""

    def __post_init__(self) -> None:
        if not isinstance(self.acks, (int, str)) or isinstance(self.acks, bool) or self.acks not in ACKS:
            raise UsageError(f"acks must be 0, 1 or 'all', not {self.acks!r}")
        _require_at_least(self, 0, "linger_ms")
        _require_at_least(self, 1, "max_in_flight", "delivery_timeout_ms")
        _require_at_least(self, KIB, "batch_size", "buffer_memory", "max_request_bytes")
        if self.max_request_bytes > MAX_PAYLOAD:
            raise UsageError(f"max_request_bytes can be at most {MAX_PAYLOAD}, not {self.max_request_bytes}")
        if self.linger_ms > self.delivery_timeout_ms:
            raise UsageError("linger_ms must not exceed delivery_timeout_ms")
        codec_number(self.compression)  # raises if the codec is unknown
        self._check_transactions()
        self._check_idempotence()

    @property
    def reports_failures(self) -> bool:
        """Whether unread failures are raised and stop commits. A transaction raises its own failures."""
        return self.raise_errors and self.transactional_id is None

    def _check_transactions(self) -> None:
        if type(self.transaction_timeout_ms) is not int or not 1 <= self.transaction_timeout_ms < 2**31:
            raise UsageError(
                f"transaction_timeout_ms must be an integer from 1 to {2**31 - 1}, not {self.transaction_timeout_ms!r}"
            )
        if self.transactional_id is None:
            return
        if not 1 <= (length := len(self.transactional_id)) <= MAX_TRANSACTIONAL_ID:
            raise UsageError(f"transactional_id must be 1 to {MAX_TRANSACTIONAL_ID} bytes long, not {length}")
        if self.acks_number != -1:
            raise UsageError(f"transactional_id needs acks='all', not {self.acks!r}")
        if self.enable_idempotence is False:
            raise UsageError("transactional_id cannot be combined with enable_idempotence=False")

    def _check_idempotence(self) -> None:
        if self.enable_idempotence not in (None, True, False):
            raise UsageError(f"enable_idempotence must be True, False or None, not {self.enable_idempotence!r}")
        if self.enable_idempotence and self.acks_number != -1:
            raise UsageError(f"enable_idempotence needs acks='all', not {self.acks!r}")
        if self.idempotent and self.delivery_timeout_ms > MAX_IDEMPOTENT_DELIVERY_MS:
            raise UsageError(
                f"delivery_timeout_ms of an idempotent producer can be at most {MAX_IDEMPOTENT_DELIVERY_MS}, not "
                f"{self.delivery_timeout_ms}, because brokers expire producer state; lower it or set "
                "enable_idempotence=False"
            )

    @property
    def idempotent(self) -> bool:
        """Whether batches carry sequence numbers, which prevent duplicates (P1). The default with `acks="all"`."""
        return self.acks_number == -1 if self.enable_idempotence is None else self.enable_idempotence

    @property
    def expires_on_stall(self) -> bool:
        """Whether `delivery_timeout_ms` measures the time without progress, not the time since a record was sent."""
        if self.has_explicit_delivery_timeout is None:
            return self.delivery_timeout_ms == DEFAULT_DELIVERY_TIMEOUT_MS
        return not self.has_explicit_delivery_timeout

    @property
    def acks_number(self) -> int:
        return ACKS[self.acks]


class ConsumerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Consumer settings; see docs/reference/client.md."""

    auto_offset_reset: str = "latest"
    has_explicit_offset_reset: bool = True
    fetch_max_wait_ms: int = 500
    fetch_min_bytes: int = 1
    fetch_max_bytes: int = 16 * MIB
    max_partition_fetch_bytes: int = 2 * MIB
    prefetch_bytes: int = 32 * MIB
    max_poll_records: int = 10_000
    max_decompressed_bytes: int = 32 * MIB
    check_crcs: bool = True
    isolation_level: str = READ_COMMITTED

    def __post_init__(self) -> None:
        reads_uncommitted(self.isolation_level)  # raises if the level is unknown
        if self.auto_offset_reset not in OFFSET_RESET_POLICIES:
            raise UsageError(
                f"auto_offset_reset must be one of {', '.join(OFFSET_RESET_POLICIES)}, not {self.auto_offset_reset!r}"
            )
        _require_at_least(self, 0, "fetch_max_wait_ms", "fetch_min_bytes")
        _require_at_least(self, 1, "max_poll_records", "max_decompressed_bytes")
        _require_at_least(self, KIB, "fetch_max_bytes", "max_partition_fetch_bytes", "prefetch_bytes")
        if self.fetch_max_bytes > MAX_FETCH_BYTES:
            raise UsageError(f"fetch_max_bytes can be at most {MAX_FETCH_BYTES}, not {self.fetch_max_bytes}")

    @property
    def read_uncommitted(self) -> bool:
        return self.isolation_level == READ_UNCOMMITTED


class GroupSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Consumer group settings.

    `instance` is the static membership ID. If `assignor` is an empty string, the group's configured assignor is used.
    """

    group_id: bytes
    instance: bytes | None = None
    assignor: str = ""
    max_poll_interval_ms: int = 300_000
    enable_auto_commit: bool = True
    auto_commit_interval_ms: int = 1_000

    def __post_init__(self) -> None:
        for name, value, max_length in (("group_id", self.group_id, MAX_GROUP_ID),
                                  ("group_instance_id", self.instance, MAX_INSTANCE_ID)):  # fmt: skip
            if value is not None and not 1 <= len(value) <= max_length:
                raise UsageError(f"{name} must be 1 to {max_length} bytes long, not {len(value)}")
        if not isinstance(self.assignor, str) or len(self.assignor) > 100:
            raise UsageError("partition_assignment_strategy must be the name of an assignor")
        if not isinstance(self.enable_auto_commit, bool):
            raise UsageError(f"enable_auto_commit must be True or False, not {self.enable_auto_commit!r}")
        _require_at_least(self, 1_000, "max_poll_interval_ms")
        _require_at_least(self, 10, "auto_commit_interval_ms")


def id_bytes(name: str, value: str | bytes) -> bytes:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if not isinstance(value, bytes):
        raise UsageError(f"{name} must be str or bytes, not {value!r}")
    return bytes(value)
