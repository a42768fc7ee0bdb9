"""OffsetCommit.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import partial
from typing import Final

from flyq.kafka.api import Api
from flyq.kafka.commit_request import read_commit
from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.handlers.group_common import GROUP_ERRORS, group_id, optional_bytes
from flyq.kafka.last_error import record_error
from flyq.kafka.replies import Body, Result, when_replied
from flyq.kafka.session import Call
from flyq.kafka.tables import group_offsets as t
from flyq.kafka.wire import INT32, Reader, pack_length, pack_string
from flyq.model.errors import FlyqError, GroupFull, NotAuthorized, UnstableOffset
from flyq.model.limits import MAX_ASSIGNED_PARTITIONS, MAX_INSTANCE_ID, MAX_MEMBER_ID
from flyq.model.messages.kafka_group import (
    KafkaCommitRequest,
    NamedOffset,
    NamedOffsetsResponse,
)
from flyq.model.request import Reply

_RESULT: Final = struct.Struct(">ih")
"""Partition and error code."""
_THROTTLE_TIME_VERSION: Final = 3
"""From this version, a response begins with the throttle time."""
_PARTITION_ERRORS: Overrides = {
    **GROUP_ERRORS,
    NotAuthorized: Code.TOPIC_AUTHORIZATION_FAILED,
    GroupFull: Code.INVALID_COMMIT_OFFSET_SIZE,
    UnstableOffset: Code.UNSTABLE_OFFSET_COMMIT,
}


def offset_commit(call: Call, reader: Reader) -> Result:
    """Commit offsets. Commits are frequent, so the messages are read and written directly, and no task is needed."""
    group, generation, member, instance, offsets, success = read_commit(reader, call.version)
    try:
        # Truncate an overlong id, so that the error is an unknown member and not an invalid request.
        member_id = member.encode()[:MAX_MEMBER_ID]
        message = KafkaCommitRequest(group_id(group), offsets, member_id, generation, optional_bytes(instance))
        # The wire format keeps every other field within the limits of its type.
        is_valid = len(offsets) <= MAX_ASSIGNED_PARTITIONS and len(message.instance or b"") <= MAX_INSTANCE_ID
        result = call.execute(message) if is_valid else call.check_and_execute(message)
    except FlyqError as error:
        return _refuse_commit(offsets, call, error)
    return when_replied(call, result, partial(_respond_to_commit, success), partial(_refuse_commit, offsets))


def _respond_to_commit(success: bytes, call: Call, reply: Reply[NamedOffsetsResponse]) -> Body:
    """Encode the results. `success` is the response if all offsets were stored, or empty; see `DecodedCommit`."""
    results = reply.message.partitions
    if not success:
        return _commit_response(call, results)
    for result in results:
        if result.error:
            return _commit_response(call, results)
    if call.version >= _THROTTLE_TIME_VERSION:
        return [INT32.pack(call.throttle_ms()) + success]
    return [success]


def _refuse_commit(offsets: list[NamedOffset], call: Call, error: FlyqError) -> Body:
    return _commit_response(call, offsets, kafka_code(error, GROUP_ERRORS))


def _commit_response(call: Call, offsets: Iterable[NamedOffset], group_error_code: int = 0) -> Body:
    topics: dict[str, list[bytes]] = {}
    flexible = call.flexible
    no_tags = b"\0" if flexible else b""
    for offset in offsets:
        code = group_error_code
        if not code and offset.error:
            code = offset_code(offset)
        if code:
            record_error(call, "offset_commit", code, offset.topic)
        topics.setdefault(offset.topic, []).append(_RESULT.pack(offset.partition, code) + no_tags)
    throttle_time = INT32.pack(call.throttle_ms()) if call.version >= _THROTTLE_TIME_VERSION else b""
    parts = [throttle_time, pack_length(len(topics), flexible)]
    for name, results in topics.items():
        parts += pack_string(name, flexible), pack_length(len(results), flexible), *results, no_tags
    return [b"".join(parts) + no_tags]


def offset_code(offset: NamedOffset) -> Code:
    """Return Kafka's code for the error of one partition."""
    return kafka_code(offset.error, _PARTITION_ERRORS)


APIS: Final = (
    Api(8, "OffsetCommit", (2, 9), 8, t.OffsetCommitRequest, t.OffsetCommitResponse, offset_commit, pipelined=True),
)
