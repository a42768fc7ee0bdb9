"""Applies a topic's compression and timestamp settings to a validated batch.

With LogAppendTime, Kafka sets an attribute bit and leaves the records alone. FlyQ also clears their timestamp deltas,
so that readers which ignore the bit, such as native clients and compaction, get the same time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from flyq.host.filesystem import Buffer
from flyq.model.errors import InvalidBatch, RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.settings.topic_config import NO_TIMESTAMP_LIMIT, TopicConfig
from flyq.records.checks.record_check import MAX_REPORTED_RECORDS
from flyq.records.decoding.bounded import build_batch, open_body
from flyq.records.formats import body as native_body
from flyq.records.formats import kafka_body
from flyq.records.formats.compression import NONE, codec_number
from flyq.records.header import MAGIC, TIMESTAMP_LOG_APPEND, BatchHeader, seal

_NO_TIMESTAMP = -1


def needs_rewrite(config: TopicConfig, header: BatchHeader) -> bool:
    """Return whether a produced batch must be passed to `rewrite`."""
    return config.uses_append_time or _codec(config, header) != header.codec


def limits_timestamps(config: TopicConfig) -> bool:
    """Return whether produced batches must be passed to `check_timestamps`."""
    narrowest = min(config.message_timestamp_before_max_ms, config.message_timestamp_after_max_ms)
    return narrowest < NO_TIMESTAMP_LIMIT and not config.uses_append_time


def check_timestamps(batch: Buffer, header: BatchHeader, config: TopicConfig, now_ms: int) -> None:
    """Raise `InvalidBatch` if a record's timestamp is further from `now_ms` than the topic allows.

    The error's `details["timestamps"]` lists the positions of such records in the batch.
    """
    low, high = now_ms - config.message_timestamp_before_max_ms, now_ms + config.message_timestamp_after_max_ms
    with open_body(batch, header) as body:
        times = (header.base_timestamp + delta for delta in _deltas(body, header))
        outside = ((n, time) for n, time in enumerate(times) if time != _NO_TIMESTAMP and not low <= time <= high)
        # Report fewer positions for a smaller batch, so that a small batch cannot cause a large response.
        violations = list(islice(outside, min(MAX_REPORTED_RECORDS, header.size // 8)))
    if violations:
        number, time = violations[0]
        side, distance = ("before", now_ms - low) if time < low else ("after", high - now_ms)
        raise InvalidBatch(
            f"record {number} of a batch has timestamp {time}, which is {abs(time - now_ms)} ms {side} the broker's "
            f"time; the topic has message.timestamp.{side}.max.ms={distance}",
            {"timestamps": [number for number, _ in violations]},
        )


def rewrite(batch: Buffer, header: BatchHeader, config: TopicConfig, now_ms: int) -> bytearray:
    """Return a copy of the batch with the topic's codec and timestamp type.

    Call this function through `flyq.records.decoding.budget.run`, which limits the memory used for decompression.

    Raises:
        RecordTooLarge: The result exceeds `max.message.bytes`.
    """
    codec, new_header = _codec(config, header), header
    if config.uses_append_time:
        attributes = header.attributes | TIMESTAMP_LOG_APPEND
        new_header = header._replace(attributes=attributes, base_timestamp=now_ms, max_timestamp=now_ms)
    # If the codec stays the same, do not reject a batch only because the broker compresses worse than its producer did.
    limit = MAX_BATCH_BYTES if codec == header.codec else min(config.max_message_bytes, MAX_BATCH_BYTES)
    with open_body(batch, header) as body:
        clear_deltas = config.uses_append_time and any(_deltas(body, header))
        if codec == header.codec and not clear_deltas:
            copy = bytearray(batch)
            seal(copy, new_header, codec)
            return copy
        result = build_batch(new_header, _without_deltas(body, header) if clear_deltas else [body], codec, limit)
        if result is None and header.magic == MAGIC and header.codec == NONE != codec:
            # Native and HTTP producers fill batches to the limit, and compression can enlarge a batch.
            # Store such a batch uncompressed, as it was sent.
            result = build_batch(new_header, _without_deltas(body, header) if clear_deltas else [body], NONE, limit)
    if result is None:
        raise RecordTooLarge(
            f"with the topic's compression.type={config.compression_type}, a batch of {header.size} bytes exceeds "
            f"max.message.bytes={config.max_message_bytes}",
            {"limit": config.max_message_bytes},
        )
    return result


def _codec(config: TopicConfig, header: BatchHeader) -> int:
    name = config.compression_type
    if name == "producer":
        return header.codec
    return NONE if name == "uncompressed" else codec_number(name)


def _deltas(body: Buffer, header: BatchHeader) -> Iterator[int]:
    read = native_body.timestamp_deltas if header.magic == MAGIC else kafka_body.timestamp_deltas
    return read(body, header.record_count)


def _without_deltas(body: Buffer, header: BatchHeader) -> Iterable[Buffer]:
    clear = native_body.without_timestamps if header.magic == MAGIC else kafka_body.without_timestamps
    return clear(body, header.record_count)
