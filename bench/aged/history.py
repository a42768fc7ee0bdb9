"""Writes a cluster's history through the native protocol. The churn repeats some of the same steps."""

from __future__ import annotations

import contextlib
import itertools
import secrets
import time
from collections.abc import Awaitable, Iterator, Sequence
from typing import TypeVar

from bench.aged import sizes as names
from bench.aged.cluster import Failed
from bench.aged.sizes import LIMITS, PARTITIONS_PER_TOPIC, SPREAD, Sizes
from bench.aged.writer import Writer, for_each
from bench.soak import probe
from flyq.model.errors import FencedProducer, FlyqError, InvalidRequest, TopicExists, UnknownTopic
from flyq.model.limits import MAX_ACLS_PER_COMMAND, MIN_SEGMENT_BYTES
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages import transaction as t
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.records.builder import encode_batch
from flyq.records.header import NO_PRODUCER, TRANSACTIONAL, parse_header, seal
from flyq.security.authn.scram import make_credential

T = TypeVar("T")
KEY = b"key"
_AT_ONCE = 200
_BATCHES_PER_REQUEST = 1_000
_TOPICS_PER_REQUEST = 50


def _chunks(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def _batch(size: int = 20, producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1), attributes: int = 0) -> bytes:
    batch = encode_batch([time.time_ns() // 1_000_000], [KEY], [b"x" * size], producer=producer)
    if attributes:
        seal(batch, parse_header(batch)._replace(attributes=attributes), 0)
    return bytes(batch)


async def create_topics(writer: Writer, topics: Sequence[str], partitions: int, configs: dict[str, str]) -> None:
    for chunk in _chunks(topics, _TOPICS_PER_REQUEST):
        new = [m.NewTopic(name, partitions, 3, {"retention.ms": "-1", **configs}) for name in chunk]
        with contextlib.suppress(TopicExists):  # the response to an earlier attempt was lost
            await writer.call(m.CreateTopicsRequest(new))
        await writer.look_up(list(chunk))


async def create_and_delete_topics(writer: Writer, topics: Sequence[str]) -> None:
    """Each has one partition and one record."""
    await create_topics(writer, topics, 1, {})
    await for_each(topics, lambda topic: writer.produce(topic, 0, _batch()), len(topics))
    with contextlib.suppress(UnknownTopic):  # as in `create_topics`
        await writer.call(m.DeleteTopicsRequest(list(topics)))
    for topic in topics:
        del writer.topics[topic]


async def commit_offsets(writer: Writer, group: str, topic: str) -> None:
    """Leave a group without members, with offsets in every partition of a topic."""
    found = writer.topics[topic]
    offsets = [o.OffsetCommitPartition(found.topic_id, info.partition, 1, previous=0) for info in found.partitions]
    await writer.call(o.OffsetCommitRequest(group.encode(), secrets.token_bytes(16), 0, 1, offsets))


async def produce_once_each(writer: Writer, partition: int, producers: int) -> list[bytes]:
    """Write one batch from each of several new idempotent producers, and return the batches."""
    batches = []

    async def add_producer(_: int) -> None:
        issued = await writer.call(InitProducerIdRequest())
        batches.append(_batch(producer=(issued.producer_id, issued.producer_epoch, 0)))

    await for_each(range(producers), add_producer, min(producers, _AT_ONCE))
    for chunk in _chunks(batches, _BATCHES_PER_REQUEST):
        await writer.produce(names.PRODUCERS_TOPIC, partition, b"".join(chunk))
    return batches


async def abort_transactions(writer: Writer, number: int, count: int) -> None:
    """Start the producer of a transactional id, and abort `count` transactions of one record."""
    name = names.transactional_id(number).encode()
    issued = await writer.call(t.InitTransactionsRequest(name, 900_000))
    for _ in range(count):
        batch = _batch(producer=(issued.producer_id, issued.producer_epoch, 0), attributes=TRANSACTIONAL)
        await writer.produce(names.ABORTED_TOPIC, number % SPREAD, batch, name)
        issued = await writer.call(t.EndTransactionRequest(name, issued.producer_id, issued.producer_epoch, False))


async def _expect_refusal(what: str, attempt: Awaitable[object], expected: type[FlyqError]) -> None:
    try:
        await attempt
    except expected as error:
        print(f"  {what} is refused: {error.message}", flush=True)
    else:
        raise Failed(f"{what} was accepted")


async def _write_deleted_topics(writer: Writer, sizes: Sizes) -> None:
    for chunk in _chunks([f"deleted-{number}" for number in range(sizes.deleted_topics)], _TOPICS_PER_REQUEST):
        await create_and_delete_topics(writer, chunk)


async def _write_long_log(writer: Writer, sizes: Sizes) -> None:
    await create_topics(writer, [names.LONG_TOPIC], 1, {})
    chunks = _chunks(range(sizes.batches), _BATCHES_PER_REQUEST)
    await for_each(chunks, lambda chunk: writer.produce(names.LONG_TOPIC, 0, _batch() * len(chunk)), 4)


async def _write_transactions(writer: Writer, sizes: Sizes) -> None:
    await create_topics(writer, [names.ABORTED_TOPIC], SPREAD, {"index.secondary": "key"})
    each, rest = divmod(sizes.aborted_transactions, sizes.transactional_ids)
    numbers = range(sizes.transactional_ids)
    await for_each(numbers, lambda number: abort_transactions(writer, number, each + (number < rest)), _AT_ONCE)


async def _write_producers(writer: Writer, sizes: Sizes) -> None:
    await create_topics(writer, [names.PRODUCERS_TOPIC], SPREAD, {})
    for partition in range(SPREAD):
        batches = await produce_once_each(writer, partition, len(range(partition, sizes.producers, SPREAD)))
    if sizes.producers == LIMITS["producers"]:
        await produce_once_each(writer, partition, 1)  # evicts the oldest
        retry = writer.produce(names.PRODUCERS_TOPIC, partition, batches[0])
        await _expect_refusal("the retry of an evicted producer", retry, FencedProducer)


async def _write_segments(writer: Writer, sizes: Sizes) -> None:
    await create_topics(writer, sizes.topics, PARTITIONS_PER_TOPIC, {"segment.bytes": str(MIN_SEGMENT_BYTES)})
    fills_a_segment = _batch(MIN_SEGMENT_BYTES * 3 // 4)
    for _ in range(sizes.segments // sizes.partitions):
        partitions = itertools.product(sizes.topics, range(PARTITIONS_PER_TOPIC))
        await for_each(partitions, lambda partition: writer.produce(*partition, fills_a_segment), _AT_ONCE)


async def _write_groups(writer: Writer, sizes: Sizes) -> None:
    await create_topics(writer, [probe.TOPIC], probe.PARTITIONS, {})
    groups = zip(map(names.group_name, range(sizes.groups)), itertools.cycle(sizes.topics))
    await for_each(groups, lambda group: commit_offsets(writer, *group), _AT_ONCE)
    start = [o.ResetPartition(writer.topics[names.LONG_TOPIC].topic_id, 0, 0)]
    await writer.call(o.ResetOffsetsRequest(names.QUEUE.encode(), start, share=True))


async def _write_users(writer: Writer, sizes: Sizes) -> None:
    await writer.admin.create_user(names.OPERATOR, names.OPERATOR_PASSWORD)
    # All the others share one credential, because deriving one takes milliseconds.
    credential = make_credential(secrets.token_hex(16), secrets.token_bytes(16))
    scram = s.Scram(credential.salt, credential.iterations, credential.stored_key, credential.server_key)
    missing = sizes.users - len(await writer.admin.describe_users())
    for chunk in _chunks(range(missing), 100):
        await writer.call(s.AlterUsersRequest([s.UserChange(s.Change.CREATE, f"user-{n}", scram) for n in chunk]))


def _acls(sizes: Sizes) -> Iterator[Acl]:
    """Yield the operator's ACLs, and then those of the other users without end."""
    operator = f"User:{names.OPERATOR}"
    yield Acl(operator, Operation.DESCRIBE, ResourceKind.CLUSTER, "cluster")
    yield Acl(operator, Operation.DESCRIBE_CONFIGS, ResourceKind.CLUSTER, "cluster")
    yield Acl(operator, Operation.ALL, ResourceKind.GROUP, "*")
    yield Acl(operator, Operation.DESCRIBE, ResourceKind.TRANSACTIONAL_ID, "transaction-", prefix=True)
    for topic in (names.LONG_TOPIC, names.ABORTED_TOPIC, names.PRODUCERS_TOPIC, probe.TOPIC, *sizes.topics):
        for operation in (Operation.READ, Operation.WRITE, Operation.DESCRIBE_CONFIGS):
            yield Acl(operator, operation, ResourceKind.TOPIC, topic)
    for number in itertools.count():
        user = f"User:user-{number % (sizes.users - 2)}"
        yield Acl(user, Operation.READ, ResourceKind.TOPIC, f"topic-{number}", prefix=number % 2 == 0)


async def _write_acls(writer: Writer, sizes: Sizes) -> None:
    acls = _acls(sizes)
    missing = sizes.acls - len(await writer.admin.describe_acls())
    for chunk in _chunks(list(itertools.islice(acls, missing)), MAX_ACLS_PER_COMMAND):
        await writer.admin.alter_acls(chunk)
    if sizes.acls == LIMITS["acls"]:
        await _expect_refusal("an ACL above the limit", writer.admin.alter_acls([next(acls)]), InvalidRequest)


STEPS = {
    "deleted topics": _write_deleted_topics,
    "the long log": _write_long_log,
    "transactions": _write_transactions,
    "producers": _write_producers,
    "partitions and segments": _write_segments,
    "groups": _write_groups,
    "users": _write_users,
    "ACLs": _write_acls,
}
