"""Handles Kafka's Fetch request. Fetch sessions are not supported.

The record buffers that the broker's fetch service returns go into the response unchanged.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.kafka.api import Api, Body, Result, when_replied
from flyq.kafka.codec import encode
from flyq.kafka.errors import Code, Overrides, partition_code
from flyq.kafka.session import Call
from flyq.kafka.tables import fetch as t
from flyq.kafka.wire import INT32, Reader, pack_length, partition_count
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.request import Reply
from flyq.records.header import MAGIC_KAFKA

_OPTIONS = struct.Struct(">iiib")
_SESSION_EPOCH = struct.Struct(">4xi")
_RESULT = struct.Struct(">ihqqq")
_FIRST_UUID_VERSION = 13
# The Java consumer fails on an error code that Kafka never sends in a fetch response, such as a timeout. These errors
# are therefore reported as a storage error, which the consumer retries.
_ERRORS: Overrides = dict.fromkeys((e.BrokerBusy, e.NotAvailable, e.RequestTimedOut), Code.KAFKA_STORAGE_ERROR)
_UUID_ERRORS: Overrides = {**_ERRORS, e.UnknownTopicId: Code.UNKNOWN_TOPIC_ID}


class _Topic(NamedTuple):
    """A requested topic. `header` holds its encoded name or UUID and partition count, which the response repeats."""

    header: bytes
    partitions: Sequence[m.FetchPartition]
    error: int


def fetch(call: Call, reader: Reader) -> Result:
    if call.version < 15:
        reader.take(4)  # replica id
    max_wait_ms, min_bytes, max_bytes, isolation_level = reader.unpack(_OPTIONS)
    if call.version >= 7 and reader.unpack(_SESSION_EPOCH)[0] > 0:
        return [encode(t.FetchResponse(0, Code.FETCH_SESSION_ID_NOT_FOUND), call.version, call.flexible)]
    topics = [_read_topic(call, reader) for _ in range(reader.count())]
    wanted = [partition for topic in topics if not topic.error for partition in topic.partitions]
    if min_bytes <= 0 or max_wait_ms < 0 or any(topic.error for topic in topics):
        max_wait_ms = 0
    request = m.FetchRequest(
        wanted,
        max_wait_ms,
        max(min_bytes, 0),
        max(max_bytes, 1),
        formats=(MAGIC_KAFKA,),
        read_uncommitted=isolation_level == 0,
    )
    return when_replied(call.execute(request), partial(_respond, call, topics))


def _read_topic(call: Call, reader: Reader) -> _Topic:
    start, error = reader.position, Code.NONE
    if call.version >= _FIRST_UUID_VERSION:
        if (topic_id := call.broker.id_of_uuid(bytes(reader.take(16)))) is None:
            topic_id, error = 0, Code.UNKNOWN_TOPIC_ID
    elif (topic_id := call.broker.topic_id(name := reader.name())) is None:
        topic_id, error = 0, call.missing_topic_error(name)
    count = partition_count(reader)
    header = bytes(reader.data[start : reader.position])
    rows = _read_rows(reader, _row_layout(call.version), count)
    if call.version < 9:
        rows = [(number, m.NO_EPOCH, offset, size) for number, offset, size in rows]
    partitions = [
        # The fetch service reads a `max_bytes` of 1 (`ONE_BATCH`) as "one batch of any size". For a Kafka client, 1 is
        # an ordinary limit, so it is replaced with 0 to avoid that special meaning.
        m.KafkaFetchPartition(topic_id, number, offset, size if size > m.ONE_BATCH else 0, epoch)
        for number, epoch, offset, size in rows
    ]
    reader.tags()
    return _Topic(header, partitions, error)


@cache
def _row_layout(version: int) -> struct.Struct:
    """Return the layout of one requested partition: number, leader epoch (from version 9), offset and maximum bytes.

    The other fields are skipped as padding.
    """
    return struct.Struct(
        ">iiq12xix" if version >= 12 else ">iiq8xi" if version >= 9 else ">iq8xi" if version >= 5 else ">iqi"
    )


def _read_rows(reader: Reader, layout: struct.Struct, count: int) -> Iterable[tuple[int, ...]]:
    start = reader.position
    block = reader.take(layout.size * count)
    # A row is the entry for one requested partition. In flexible versions, the last byte of `layout` is the number of
    # tagged fields that follow. If that is 0 in every row, all rows have the same size and can be unpacked at once.
    if not reader.flexible or not any(block[layout.size - 1 :: layout.size]):
        return layout.iter_unpack(block)
    reader.position, rows = start, []
    for _ in range(count):
        rows.append(reader.unpack(layout))
        reader.position -= 1
        reader.tags()
    return rows


def _respond(call: Call, topics: list[_Topic], reply: Reply[m.FetchResponse]) -> Body:
    version, flexible = call.version, call.flexible
    results, payload = iter(reply.message.partitions), iter(reply.payload)
    isolated: bool | None = None
    errors = _UUID_ERRORS if version >= _FIRST_UUID_VERSION else _ERRORS
    tags = b"\0" * flexible
    # Every partition reports no preferred read replica. Its list of aborted transactions is also empty, because the
    # broker itself filters out aborted batches (T10).
    fixed_fields = pack_length(0, flexible) + INT32.pack(-1) * (version >= 11)
    no_records = fixed_fields + pack_length(0, flexible) + tags
    body: list[Buffer] = []
    out = bytearray(INT32.pack(call.throttle_ms(reply.payload)))
    out += bytes(6 if version >= 7 else 0) + pack_length(len(topics), flexible)  # error code 0, session id 0
    for header, partitions, topic_error in topics:
        out += header
        for wanted in partitions:
            result = m.FetchResult() if topic_error else next(results)
            code, size, (stable, watermark) = topic_error, result.size, result.ends
            if result.error:
                code = partition_code(result, errors)
                if code == Code.OFFSET_OUT_OF_RANGE:
                    isolated = call.broker.is_isolated() if isolated is None else isolated
                    if isolated:
                        # This broker has lost contact with the controller, so a newer leader may have the offset. If
                        # the client reset its position, it would skip or repeat records.
                        code = Code.NOT_LEADER_OR_FOLLOWER
            elif not result.lease and not size:
                # Without a leader lease, this broker cannot prove that it still leads (L9). Instead of returning an
                # empty result, make the client look for a newer leader.
                code = Code.NOT_LEADER_OR_FOLLOWER
            out += _RESULT.pack(wanted.partition, code, watermark, stable, result.log_start_offset)
            if version < 5:
                del out[-8:]
            if not size:
                out += no_records
                continue
            out += fixed_fields + pack_length(size, flexible)
            body.append(out)
            while size:
                body.append(piece := next(payload))
                size -= len(piece)
            out = bytearray(tags)
        out += tags
    body.append(out + tags)
    return body


APIS = (Api(1, "Fetch", (4, 16), 12, t.FetchRequest, t.FetchResponse, fetch),)
