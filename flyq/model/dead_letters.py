"""The headers of dead letters, which letters are waiting, and which are *settled*: replayed or discarded.

In each partition, the group `DEAD_LETTER_GROUP` commits the offset of the first waiting letter. The commit's metadata
holds a bitmap of the settled offsets after it.

A replay can be *addressed* to some groups, with one `REPLAY_HEADER` for each. Handlers of other groups skip it.
"""

from __future__ import annotations

import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple, Protocol, TypeVar

from flyq.model.errors import FlyqError, InvalidRequest
from flyq.model.limits import CLOCK_SKEW_MS, MAX_OFFSET_METADATA
from flyq.model.messages.history import WaitingDeadLetters
from flyq.model.units import short_seconds

DEAD_LETTER_GROUP = b"flyq-dead-letters"
FLYQ_PREFIX, KAFKA_PREFIX = "flyq-", "__dlq.errors."
ORIGIN_HEADERS = (f"{FLYQ_PREFIX}topic", f"{KAFKA_PREFIX}topic")
"""A record with one of these headers is a dead letter. The second is that of KIP-1191."""
LETTER_HEADERS = tuple(
    FLYQ_PREFIX + name
    for name in ("topic", "partition", "offset", "timestamp", "attempts", "error", "group", "traceback")
)
"""The headers that a handler's dead letter gains. If they do not all fit, the last ones are omitted."""
REPLAY_HEADER = f"{FLYQ_PREFIX}replay-for"
"""Its value is the record's fingerprint, a space and a group ID."""
EDITOR_HEADER = f"{FLYQ_PREFIX}edited-by"
"""Its value is the principal that changed the record's value for a replay."""

_BROKER_HEADERS = tuple(
    KAFKA_PREFIX + name
    for name in ("topic", "partition", "offset", "timestamp", "delivery.count", "message", "group", "traceback")
)
"""What a broker's letter has instead of `LETTER_HEADERS`, in the same order."""
_ADDED_HEADERS = frozenset((*LETTER_HEADERS, REPLAY_HEADER))
_ID = re.compile(r"([0-9]{1,9}):([0-9]{1,18})")
_FORMAT = b"settled1"
_MAX_ERROR_TYPE_LENGTH = 100


def transactional_id_of(topic: str) -> bytes:
    """Return the transactional ID with which a topic's letters are settled."""
    return b"%b.%b" % (DEAD_LETTER_GROUP, topic.encode())


def letter_position(text: str, error: type[FlyqError] = InvalidRequest) -> tuple[int, int]:
    """Return the partition and offset that a letter's ID names, or raise `error`."""
    if not isinstance(text, str) or (match := _ID.fullmatch(text)) is None:
        raise error(f"an ID is PARTITION:OFFSET, such as 0:17, not {text!r:.60}")
    return int(match[1]), int(match[2])


def own_headers(headers: Iterable[tuple[str, bytes | None]]) -> list[tuple[str, bytes | None]]:
    """Return the headers that a record had before it failed or was replayed."""
    return [pair for pair in headers if pair[0] not in _ADDED_HEADERS and not pair[0].startswith(KAFKA_PREFIX)]


class _Record(Protocol):
    @property
    def key(self) -> bytes | None: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def timestamp(self) -> int: ...


_R = TypeVar("_R", bound=_Record)


def original_or_copy(original: _R | None, copy: _R) -> _R | None:
    """Return the record for which a broker's letter stands, or None if it is gone.

    Such a letter lacks the record's headers and, by default, its key and value. `original` is the record that is now at
    its source offset, which in a recreated topic is another one.
    """
    if copy.key is None and copy.value is None:
        return original if original is not None and original.timestamp <= copy.timestamp + CLOCK_SKEW_MS else None
    return original if original is not None and (original.key, original.value) == (copy.key, copy.value) else copy


class FailureHeaders(NamedTuple):
    """What a dead letter's headers report. A field is None if its header is missing or malformed.

    `by_broker` means that a broker wrote the letter for a share group, with the headers of KIP-1191.
    """

    source_topic: str | None
    source_partition: int | None
    source_offset: int | None
    source_timestamp: int | None
    group: bytes | None
    attempts: int | None
    error: str | None
    traceback: str | None
    by_broker: bool

    @classmethod
    def of(cls, headers: Sequence[tuple[str, bytes | None]]) -> FailureHeaders:
        found = dict(headers)
        # A record that has failed in both ways has both kinds of headers. The later ones describe this failure.
        origins = [name for name, _ in headers if name in ORIGIN_HEADERS] if ORIGIN_HEADERS[1] in found else []
        by_broker = bool(origins) and origins[-1] == ORIGIN_HEADERS[1]
        names = _BROKER_HEADERS if by_broker else LETTER_HEADERS
        topic, partition, offset, timestamp, attempts, error, group, traceback = map(found.get, names)
        return cls(
            _text(topic),
            _number(partition),
            _number(offset),
            _number(timestamp),
            group,
            _number(attempts),
            _text(error),
            _text(traceback),
            by_broker,
        )

    @property
    def error_type(self) -> str | None:
        """The error up to its first colon, which for a handler is the name of the exception's class."""
        return (self.error or "").partition(":")[0][:_MAX_ERROR_TYPE_LENGTH] or None


def _text(value: bytes | None) -> str | None:
    return value.decode(errors="replace") if value else None


def _number(value: bytes | None) -> int | None:
    return int(value) if value and value.isdigit() and len(value) < 19 else None


class Settled(NamedTuple):
    """All offsets below `offset`, and `offset + n` if bit n of the little-endian `bitmap` is set.

    `newest_ms` is the latest timestamp that the partition had. After a data loss, new letters reuse offsets, so the
    bitmap does not apply to later records.
    """

    offset: int = 0
    bitmap: bytes = b""
    newest_ms: int = 0

    def count_waiting(self, start: int, end: int, timestamp_ms: int) -> int:
        """Count the offsets from `start` to `end` (exclusive) that are not settled, for records with this timestamp."""
        first, stop = max(0, start - self.offset), max(0, end - self.offset)
        bits = int.from_bytes(self.bitmap[first // 8 : stop // 8 + 1], "little") >> first % 8
        length = max(0, stop - first)
        return length if timestamp_ms > self.newest_ms else length - bits.bit_count() + (bits >> length).bit_count()

    def is_waiting(self, offset: int, timestamp_ms: int) -> bool:
        return bool(self.count_waiting(offset, offset + 1, timestamp_ms))

    def next_waiting(self, offset: int) -> int:
        """Return the first offset from `offset` on that is not settled, for records that the bitmap applies to."""
        start = max(offset, self.offset)
        bits = int.from_bytes(self.bitmap, "little") >> (start - self.offset)
        return start + (~bits & (bits + 1)).bit_length() - 1

    def waiting_end(self, offset: int, timestamp_ms: int) -> int:
        """Return the end of the waiting offsets before the record with this offset and timestamp."""
        length = offset - self.offset
        if timestamp_ms > self.newest_ms or not 0 < length <= 8 * len(self.bitmap):
            return offset
        return self.offset + (~int.from_bytes(self.bitmap, "little") & ((1 << length) - 1)).bit_length()

    def metadata(self) -> bytes:
        """Return the metadata to commit with `offset`. It may exceed `MAX_OFFSET_METADATA`."""
        if not self.bitmap:
            return b""
        return b"%b %d %d %b" % (_FORMAT, self.offset, self.newest_ms, b64encode(zlib.compress(self.bitmap)))


def decode_settled(offset: int, metadata: bytes) -> Settled:
    """Decode a committed offset of `DEAD_LETTER_GROUP`. Raises `InvalidRequest`."""
    if not metadata:
        return Settled(offset)
    try:
        form, base, newest_ms, bitmap = metadata[:MAX_OFFSET_METADATA].split(b" ")
        if form != _FORMAT:
            raise ValueError(form)
        if int(base) != offset:  # the offset was reset or rewound
            return Settled(offset)
        return Settled(offset, zlib.decompress(b64decode(bitmap)), int(newest_ms))
    except (ValueError, zlib.error):
        raise InvalidRequest(
            f"an offset of the group {DEAD_LETTER_GROUP.decode()} has unknown metadata; upgrade FlyQ, or reset it"
        ) from None


def fingerprint(topic: str, timestamp: int | None, key: bytes | None, value: bytes | None) -> bytes:
    """Return 16 hexadecimal digits that distinguish a record from those that have a copy of its headers."""
    digest = blake2b(b"%b %d" % (topic.encode(), -1 if timestamp is None else timestamp), digest_size=8)
    for field in (key, value):
        digest.update(b" %d " % (-1 if field is None else len(field)))
        digest.update(field or b"")
    return digest.hexdigest().encode()


def replay_headers(
    groups: Iterable[bytes], topic: str, timestamp: int | None, key: bytes | None, value: bytes | None
) -> list[tuple[str, bytes]]:
    """Return the headers that address a record to `groups`. `timestamp` is None if the broker will set it."""
    prefix = fingerprint(topic, timestamp, key, value) + b" "
    return [(REPLAY_HEADER, prefix + group) for group in groups]


def skips_replay(
    group: bytes,
    headers: Iterable[tuple[str, bytes | None]],
    topic: str,
    timestamp: int,
    key: bytes | None,
    value: bytes | None,
) -> bool:
    """Return whether a record is a replay for other groups only. `key` and `value` are the bytes before decoding.

    Headers that were copied from another record, as to a handler's output or a dead letter, have no effect.
    """
    addresses = [text.partition(b" ") for name, text in headers if name == REPLAY_HEADER and text]
    if not addresses:
        return False
    own = fingerprint(topic, timestamp, key, value), fingerprint(topic, None, key, value)
    groups = [name for prefix, _, name in addresses if prefix in own]
    return bool(groups) and group not in groups


def merge_waiting(parts: Iterable[WaitingDeadLetters]) -> list[WaitingDeadLetters]:
    """Sum the reports of several partitions or brokers by topic."""
    totals: dict[str, WaitingDeadLetters] = {}
    for part in parts:
        total = totals.setdefault(part.topic, WaitingDeadLetters(part.topic))
        total.waiting += part.waiting
        total.oldest_ms = max(total.oldest_ms, part.oldest_ms)
        total.retention_ratio = max(total.retention_ratio, part.retention_ratio)
    return [totals[topic] for topic in sorted(totals)]


def describe_waiting(letters: WaitingDeadLetters) -> str:
    age = short_seconds(letters.oldest_ms / 1000)
    if letters.waiting == 1:
        return f"1 dead letter has been waiting for {age}"
    return f"{letters.waiting:,} dead letters are waiting, the oldest for {age}"


def compaction_warning(topic: str) -> str:
    return (
        f"dead-letter topic {topic!r} is compacted, so it keeps only the last dead letter of each key and refuses "
        "those without a key; use a topic with cleanup.policy=delete"
    )
