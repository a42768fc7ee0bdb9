"""The settings that a seed can draw, and the broker, topic and client options that they stand for."""

from __future__ import annotations

import random

from flyq.model.limits import KIB

SETTINGS = (
    "one-replica", "produce-quota", "fetch-quota", "slow-links", "backlog", "compaction", "short-timeouts",
    "small-broker-limits", "small-client-limits", "small-journal", "no-journal", "racks", "broker-settings",
)  # fmt: skip
TIERED = "tiered"
"""A further setting, which is drawn only on request."""
FLUSH_POLICIES = "flush-policies"
"""Gives each broker another flush policy. The checks then cannot know what a disk fault may lose, so there is none."""
PRIVILEGED = frozenset({"slow-links"})
_BACKLOG_RECORDS = 2_000
_SMALL_BROKER_LIMITS = {
    "FLYQ_LIMITS__CONNECTION_BYTE_BUDGET": "1MiB",
    "FLYQ_PEER__CATCH_UP_BYTES_PER_SECOND": "512KiB",
    "FLYQ_STORAGE__COMPACTION_BYTES_PER_SECOND": "64KiB",
    "FLYQ_STORAGE__FLUSH_THREADS": "1",
    "FLYQ_STORAGE__OPEN_SEGMENT_FILES": "16",
}
BROKER_CHOICES = {
    "FLYQ_LOG__RETENTION_MS": ("30d", "-1"),
    "FLYQ_LOG__SEGMENT_BYTES": ("1MiB", "16MiB"),
    "FLYQ_LOG__INDEX_INTERVAL_BYTES": ("256", "1024"),
    "FLYQ_LOG__FILE_DELETE_DELAY_MS": ("10s", "5min"),
    "FLYQ_LOG__FLUSH_MS": ("50", "1min"),
    "FLYQ_LOG__FLUSH_MAX_UNFLUSHED_BYTES": ("1MiB", "16MiB"),
    "FLYQ_LOG__MAX_MESSAGE_BYTES": ("4MiB", "6MiB"),
    "FLYQ_LOG__VALIDATE_RECORDS": ("header",),
    "FLYQ_LIMITS__MAX_TRANSACTION_TIMEOUT_MS": ("10min", "1h"),
    "FLYQ_LIMITS__OFFSETS_RETENTION_MS": ("1d", "30d"),
    "FLYQ_STORAGE__FLUSH_THREADS": ("2", "8"),
    "FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": ("1s", "3s"),
    "FLYQ_STORAGE__COMPACTION_KEY_BYTES": ("32MiB",),
}
"""With `broker-settings`, each broker takes one of a setting's values, or omits the setting."""
_COMPACTION = {
    "cleanup.policy": "compact",
    "segment.ms": 10_000,
    "min.cleanable.dirty.ratio": 0.1,
    "delete.retention.ms": 20_000,  # Markers expire during the run (T9).
}
_TIERED = {"remote.storage.enable": True, "local.retention.bytes": 0}


class Tuning(frozenset[str]):
    """The names of the drawn settings. `slowdown.py` applies the quotas and slow links."""

    def _when(self, setting: str, options: dict) -> dict:
        return dict(options) if setting in self else {}

    @property
    def replicas(self) -> int:
        return 1 if "one-replica" in self else 3

    @property
    def backlog(self) -> int:
        """The number of records that wait for the groups and workers when they start."""
        return _BACKLOG_RECORDS if "backlog" in self else 0

    @property
    def broker(self) -> dict[str, str]:
        return (
            {"SHIM_EAGER_JOURNAL": "1"}  # The workloads can be too light, and the runs between faults too short.
            | self._when("small-broker-limits", _SMALL_BROKER_LIMITS)
            | self._when("small-journal", {"FLYQ_STORAGE__JOURNAL_BYTES": "256KiB"})
            | self._when("no-journal", {"FLYQ_STORAGE__JOURNAL_BYTES": "0"})
        )

    def of_broker(self, seed: int, broker_id: int) -> dict[str, str]:
        """Return the settings that only this broker has."""
        rng = random.Random(f"{seed} broker {broker_id}")
        drawn = {name: rng.choice((*values, "")) for name, values in BROKER_CHOICES.items()}
        own = {name: value for name, value in drawn.items() if value and name not in self.broker}
        policy = ("group", "interval", "os")[(seed + broker_id) % 3]
        return self._when("broker-settings", own) | self._when(FLUSH_POLICIES, {"FLYQ_LOG__FLUSH_POLICY": policy})

    @property
    def keyed_topic(self) -> dict[str, object]:
        return self._when("compaction", _COMPACTION)

    def log_topic(self, configs: dict[str, object]) -> dict[str, object]:
        """Return the settings of a topic without keys, which is tiered if it has small segments."""
        return configs | self._when(TIERED, _TIERED if "segment.bytes" in configs else {})

    @property
    def transaction_timeout_ms(self) -> int:
        return 5_000 if "short-timeouts" in self else 10_000

    @property
    def transaction_inputs(self) -> int:
        """The most input records in a transaction whose size the worker chooses."""
        return 50 if "short-timeouts" in self else 200

    @property
    def client(self) -> dict[str, int]:
        return self._when("short-timeouts", {"request_timeout_ms": 2_000, "connect_timeout_ms": 2_000})

    @property
    def producer(self) -> dict[str, int]:
        small = {"buffer_memory": 16 * KIB, "batch_size": KIB, "max_in_flight": 2}
        return self._when("short-timeouts", {"delivery_timeout_ms": 5_000}) | self._when("small-client-limits", small)

    @property
    def consumer(self) -> dict[str, int]:
        small = {"fetch_max_bytes": 4 * KIB, "max_partition_fetch_bytes": KIB, "max_poll_records": 50}
        return self._when("small-client-limits", small)


DEFAULT = Tuning({"compaction"})
