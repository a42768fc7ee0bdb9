"""Handles Kafka's Fetch request, including fetch sessions (KIP-227).

The record buffers that the broker's fetch service returns go into the response unchanged.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import cache, partial
from itertools import groupby
from operator import attrgetter
from typing import Any

from flyq.host.filesystem import Buffer
from flyq.kafka.api import Api
from flyq.kafka.codec import encode
from flyq.kafka.errors import Code, Overrides, kafka_code, partition_code
from flyq.kafka.last_error import record_error
from flyq.kafka.leader_hints import LeaderHints
from flyq.kafka.replies import Body, Result, when_replied
from flyq.kafka.session import Call
from flyq.kafka.tables import fetch as t
from flyq.kafka.wire import INT32, Reader, pack_length, pack_string, partition_count
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.request import Reply
from flyq.records.header import MAGIC_KAFKA

_FIRST_SESSION_VERSION = 7
_KAFKA_GO_VERSION = 10
"""kafka-go fetches with this version and no session. After a response with only an empty batch, it continues at offset
1 and delivers the partition again. Clients that wait for their position to reach the end use a session in this version,
or another version."""
_FIRST_RACK_VERSION = 11
_FIRST_UUID_VERSION = 13
_FIRST_HINT_VERSION = 16
_LEADER_TAG = 1
_FORMATS = (MAGIC_KAFKA,)
_MAX_SESSION_NAME = 255
"""No topic can have a longer name. A session never stores longer names, which bounds its memory."""
_OPTIONS = struct.Struct(">4xiiib")
_OPTIONS_WITH_SESSION = struct.Struct(">4xiiibii")
_OPTIONS_WITHOUT_REPLICA_ID = struct.Struct(">iiibii")
_HEAD = struct.Struct(">i2xi")
"""The throttle time, error code 0 and the session id."""
_RESULT = struct.Struct(">ihqqq")
_TOPIC = attrgetter("topic")
# The Java consumer fails on an error code that Kafka never sends in a fetch response, such as a timeout. These errors
# are therefore reported as a storage error, which the consumer retries.
_ERRORS: Overrides = dict.fromkeys((e.BrokerBusy, e.NotAvailable, e.RequestTimedOut), Code.KAFKA_STORAGE_ERROR)
_UUID_ERRORS: Overrides = {**_ERRORS, e.UnknownTopicId: Code.UNKNOWN_TOPIC_ID}


def fetch(call: Call, reader: Reader) -> Result:
    version = call.version
    if version >= _FIRST_SESSION_VERSION:
        options = reader.unpack(_OPTIONS_WITHOUT_REPLICA_ID if version >= 15 else _OPTIONS_WITH_SESSION)
    else:
        options = (*reader.unpack(_OPTIONS), 0, m.NO_SESSION)
    max_wait_ms, min_bytes, max_bytes, isolation_level, session_id, epoch = options
    incremental, by_name = epoch not in (m.NO_SESSION, m.NEW_SESSION), version < _FIRST_UUID_VERSION
    if call.exceeds_read_quota:
        return _skip(call, session_id, incremental)
    wanted: list[Any] = []
    forget: list[Any] = []
    for _ in range(reader.count()):
        topic = _read_topic(call, reader, wanted)
        if len(topic) > _MAX_SESSION_NAME:
            if incremental:
                return _refuse(call, e.FetchSessionNotFound())
            epoch = m.NO_SESSION
    for _ in range(reader.count() if incremental or version >= _FIRST_RACK_VERSION else 0):
        topic = reader.name() if by_name else bytes(reader.take(16))
        numbers = INT32.iter_unpack(reader.take(4 * partition_count(reader)))
        forget += [m.KafkaFetchPartition(m.NO_TOPIC_ID, number, topic=topic) for (number,) in numbers]
        reader.tags()
    try:
        rack = reader.name() if version >= _FIRST_RACK_VERSION else ""
    except e.MalformedFrame:  # no broker has a rack that is null or not UTF-8
        rack = ""
    if min_bytes <= 0 or max_wait_ms < 0:
        max_wait_ms = min_bytes = 0
    request = m.KafkaFetchRequest(
        wanted, max_wait_ms, min_bytes, max_bytes if max_bytes > 0 else 1, False, _FORMATS, isolation_level == 0,
        session_id, epoch, forget, rack,
        by_name=by_name, takes_empty_batch=version != _KAFKA_GO_VERSION or epoch != m.NO_SESSION,
    )  # fmt: skip
    try:
        result = call.execute(request)
    except (e.FetchSessionNotFound, e.InvalidFetchSessionEpoch) as error:
        return _refuse(call, error)
    committed = not request.read_uncommitted
    respond = _RESPOND_TO_INCREMENTAL[committed] if incremental else partial(_respond, wanted, committed)
    return when_replied(call, result, respond, _refuse)


def _skip(call: Call, session_id: int, incremental: bool) -> Result:
    """Respond with only a throttle time, as Kafka does. A session ends, because it misses this request's changes."""
    code = Code.FETCH_SESSION_ID_NOT_FOUND if incremental else Code.NONE
    body: Body = [encode(t.FetchResponse(max(1, call.throttle_ms()), code), call.version, call.flexible)]
    if not session_id:
        return body
    closing = m.KafkaFetchRequest([], 0, formats=_FORMATS, session_id=session_id)
    return when_replied(call, call.execute(closing), lambda _call, _reply: body)


def _read_topic(call: Call, reader: Reader, wanted: list[m.KafkaFetchPartition]) -> str | bytes:
    """Add a topic's partitions to `wanted`, and return its name or UUID."""
    version = call.version
    topic: str | bytes
    if version >= _FIRST_UUID_VERSION:
        topic_id = call.broker.id_of_uuid(topic := bytes(reader.take(16)))
    else:
        topic_id = call.broker.topic_id(topic := reader.name())
    if topic_id is None:
        topic_id = m.NO_TOPIC_ID
    rows = _read_rows(reader, _row_layout(version), partition_count(reader))
    if version < 9:
        rows = [(number, m.NO_EPOCH, offset, size) for number, offset, size in rows]
    for number, epoch, offset, size in rows:
        # The fetch service reads a `max_bytes` of 1 (`ONE_BATCH`) as "one batch of any size". For a Kafka client, 1 is
        # an ordinary limit, so it is replaced with 0 to avoid that special meaning.
        limit = size if size > m.ONE_BATCH else 0
        wanted.append(m.KafkaFetchPartition(topic_id, number, offset, limit, epoch, m.NO_EPOCH, m.NO_EPOCH, topic))
    reader.tags()
    return topic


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


def _refuse(call: Call, error: e.FlyqError) -> Body:
    """Encode the error of a session. Raise any other, because a Fetch response cannot report it."""
    if not isinstance(error, e.FetchSessionNotFound | e.InvalidFetchSessionEpoch):
        raise error
    code = Code.FETCH_SESSION_TOPIC_ID_ERROR if error.details.get("topic_ids") else kafka_code(error)
    record_error(call, "fetch", code)
    return [encode(t.FetchResponse(call.throttle_ms(), code), call.version, call.flexible)]


@cache
def _fixed_fields(version: int, flexible: bool, committed: bool) -> tuple[bytes, bytes, bytes, bytes]:
    """Return a list without aborted transactions, no preferred read replica, the end of an empty result, and the tags.

    As in Kafka, the list is null for `read_uncommitted`.
    """
    tags = b"\0" * flexible
    none_aborted = pack_length(0 if committed else -1, flexible)
    replica = INT32.pack(-1) * (version >= _FIRST_RACK_VERSION)
    return none_aborted, replica, none_aborted + replica + pack_length(0, flexible) + tags, tags


def _respond_to_incremental(committed: bool, call: Call, reply: Reply[m.FetchResponse]) -> Body:
    if reply.message.partitions:
        return _respond((), committed, call, reply)
    no_topics = b"\1\0" if call.flexible else b"\0\0\0\0"
    return [_HEAD.pack(call.throttle_ms(), reply.message.session_id) + no_topics]


_RESPOND_TO_INCREMENTAL = {committed: partial(_respond_to_incremental, committed) for committed in (False, True)}


def _respond(
    wanted: Sequence[m.KafkaFetchPartition], committed: bool, call: Call, reply: Reply[m.FetchResponse]
) -> Body:
    version, flexible, message = call.version, call.flexible, reply.message
    if type(message) is m.KafkaFetchResponse:
        wanted = message.requested
    results, payload = iter(message.partitions), iter(reply.payload)
    topics: list[tuple[Any, Sequence[m.KafkaFetchPartition]]] = []
    if message.partitions:
        topics = [(topic, list(partitions)) for topic, partitions in groupby(wanted, _TOPIC)]
    none_aborted, replica, no_records, tags = _fixed_fields(version, flexible, committed)
    body: list[Buffer] = []
    out = bytearray(_HEAD.pack(call.throttle_ms(reply.payload), message.session_id))
    if version < _FIRST_SESSION_VERSION:
        del out[4:]
    out += pack_length(len(topics), flexible)
    known_codes: dict[object, Code] = {}
    hints: LeaderHints | None = None
    for topic, partitions in topics:
        out += topic if version >= _FIRST_UUID_VERSION else pack_string(topic, flexible)
        out += pack_length(len(partitions), flexible)
        for requested in partitions:
            result = next(results)
            code, size = 0, result.size
            if result.error:
                code = _error_code(call, topic, result, known_codes)
                record_error(call, "fetch", code, topic)
            elif not result.lease and not size:
                # Without a leader lease, this broker cannot prove that it still leads (L9). Instead of returning an
                # empty result, make the client look for a newer leader.
                code = Code.NOT_LEADER_OR_FOLLOWER
                record_error(call, "fetch", code, topic)
            stable, watermark = result.undecided or (result.high_watermark, result.high_watermark)
            out += _RESULT.pack(result.partition, code, watermark, stable, result.log_start_offset)
            if version < 5:
                del out[-8:]
            if not size:
                if result.preferred_read_replica < 0:
                    out += no_records
                else:
                    out += none_aborted + INT32.pack(result.preferred_read_replica) + pack_length(0, flexible) + tags
                if code and version >= _FIRST_HINT_VERSION:
                    hints = hints or LeaderHints(call, _LEADER_TAG)
                    out[-1:] = hints.partition_tags(requested.topic_id, result.partition, code)
                continue
            if (activity := call.peer.activity) is not None:
                activity.count(activity.reads, result.topic_id, call.peer.remote, size, 0)
            if type(result) is m.KafkaFetchResult:
                out += pack_length(len(result.aborted), flexible) + tags.join(result.aborted) + tags
            else:
                out += none_aborted
            out += replica + pack_length(size, flexible)
            body.append(out)
            while size:
                body.append(piece := next(payload))
                size -= len(piece)
            out = bytearray(tags)
        out += tags
    body.append(out + (tags if hints is None else hints.response_tags()))
    return body


def _error_code(call: Call, topic: str | bytes, result: m.FetchResult, known_codes: dict[object, Code]) -> Code:
    """Translate a partition's error. `known_codes` keeps the costly decisions for the rest of the response."""
    if isinstance(topic, str) and result.error == e.UnknownTopicId.code:
        if topic not in known_codes:
            known_codes[topic] = call.missing_topic_error(topic)
        return known_codes[topic]
    code = partition_code(result, _ERRORS if isinstance(topic, str) else _UUID_ERRORS)
    if code != Code.OFFSET_OUT_OF_RANGE:
        return code
    if code not in known_codes:
        # If this broker has lost contact with the controller, a newer leader may have the offset. A client that reset
        # its position would skip or repeat records.
        known_codes[code] = Code.NOT_LEADER_OR_FOLLOWER if call.broker.is_isolated() else code
    return known_codes[code]


APIS = (Api(1, "Fetch", (4, 16), 12, t.FetchRequest, t.FetchResponse, fetch),)
