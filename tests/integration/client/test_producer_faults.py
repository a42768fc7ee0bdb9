"""Four tasks use all of one producer's calls while two brokers fail at random and permissions change.

Each acknowledged record is in the log once, in order and at its reported offset. Records reported as not written are
absent. Some records are invalid, and only those are refused.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from random import Random
from typing import Any

import pytest

import flyq
from flyq.client.producer.batch import Delivery
from flyq.client.producer.producer import Producer
from flyq.model import errors as e
from flyq.model.errors import FlyqError
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.security.validation.validators import chain_of
from tests.support.clients.fake_broker import DROP, DROP_AFTER, HANG, FakeBroker, FakeLog
from tests.support.seed import SEED
from tests.support.timeouts import LONG_SECONDS

PARTITIONS = 3
UNKNOWN = {"outcome": "unknown"}
INVALID = b"!" * 20


class Sent:
    """What became of each record."""

    def __init__(self) -> None:
        self.outcomes: dict[tuple[int, bytes], Any] = {}
        self.cancelled: list[tuple[int, bytes]] = []
        self.order: defaultdict[tuple[int, int], list[bytes]] = defaultdict(list)

    async def work(self, producer: Producer, name: int, random: Random) -> None:
        """Send a fixed number of rounds of records."""
        number = 0
        for _ in range(20):
            partition = random.randrange(PARTITIONS)
            values = [b"%d.%d" % (name, number + i) for i in range(random.randrange(1, 20))]
            values = [value + INVALID if random.random() < 0.1 else value for value in values]
            number += len(values)
            self.order[name, partition] += values
            how = random.choice(("many", "each", "cancelled", "wait"))
            if how == "many":
                try:
                    results: Any = await producer.send_many("t", values, partition=partition)
                except FlyqError as error:
                    results = [error] * len(values)
                self.outcomes.update(zip([(partition, value) for value in values], results, strict=True))
            else:
                for value in values[:3] if how == "wait" else values:
                    await self._send(producer, partition, value, how, random.randrange(4))
            await asyncio.sleep(random.random() * 0.01)

    async def _send(self, producer: Producer, partition: int, value: bytes, how: str, turns: int) -> None:
        call = producer.send_and_wait if how == "wait" else producer.send
        task = asyncio.ensure_future(call("t", value, partition=partition))
        if how == "cancelled":
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
        try:
            self.outcomes[partition, value] = await task
        except asyncio.CancelledError:
            self.cancelled.append((partition, value))
        except FlyqError as error:
            self.outcomes[partition, value] = error

    def check(self, logs: list[list[bytes]]) -> None:
        """Against what is in the log of each partition."""
        counts = [Counter(log) for log in logs]
        for (partition, value), reported in self.outcomes.items():
            outcome = (reported.exception() or reported.result()) if isinstance(reported, Delivery) else reported
            times = counts[partition][value]
            if isinstance(outcome, flyq.RecordMetadata):
                assert times == 1 and outcome.offset in (-1, logs[partition].index(value)), f"{value!r}: {outcome}"
            else:
                assert times <= (outcome.details.get("outcome") == "unknown"), f"{value!r} is there: {outcome!r}"
                assert value.endswith(INVALID) or not isinstance(outcome, e.RejectedByValidator)
        assert not [value for partition, value in self.cancelled if counts[partition][value]]
        for (_, partition), values in self.order.items():
            own = set(values)
            assert [value for value in logs[partition] if value in own] == [v for v in values if counts[partition][v]]


def validate(log: FakeLog) -> None:
    append = log.append

    def append_valid(data: bytes) -> list[int]:
        chain_of(f"record-size:{len(INVALID)}").check("t", data, iter_headers(data))
        return append(data)

    log.append = append_valid


def misbehave(broker: FakeBroker, random: Random) -> None:
    """Every fourth produce request fails in some way, half of them after it was done."""
    refusals = [
        e.RequestTimedOut(),
        e.NotLeader("gone", UNKNOWN),
        e.StorageFailed("EIO", UNKNOWN),
        FlyqError("a mistake"),
    ]

    def unknown_outcome(message: m.ProduceRequest, payload: memoryview) -> Any:
        response, buffers = broker._produce(message, payload)
        for at, result in enumerate(response.partitions):  # type: ignore[attr-defined]
            if not result.error and random.random() < 0.5:
                response.partitions[at] = m.ProduceResult(**error_fields(random.choice(refusals)))  # type: ignore[attr-defined]
        return response, buffers

    faults = [HANG, DROP, DROP_AFTER, e.NotEnoughReplicas(), e.PartitionOverloaded(), unknown_outcome, unknown_outcome]
    plain = broker.action_for
    broker.action_for = lambda api: (  # type: ignore[method-assign]
        random.choice(faults) if api is apis.PRODUCE and random.random() < 0.25 else plain(api)
    )


async def trouble(brokers: list[FakeBroker], random: Random) -> None:
    """Leaders move, connections break, and the topic may not be seen for a while."""
    visible = [broker._info for broker in brokers]

    def hidden(name: str) -> m.TopicInfo:
        return m.TopicInfo(**error_fields(e.NotAuthorized("no")), name=name)

    for _ in range(7):
        for broker in brokers:
            broker._info = hidden  # type: ignore[method-assign]
        await asyncio.sleep(random.random() * 0.05)
        for broker, info in zip(brokers, visible, strict=True):
            broker._info = info  # type: ignore[method-assign]
        await asyncio.sleep(random.random() * 0.15)
        log = random.choice(brokers[0].topics["t"].logs)
        log.leader, log.leader_epoch = 3 - log.leader, log.leader_epoch + 1
        for broker in brokers:
            broker.index += 1
        random.choice(brokers).drop_connections()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2 * SEED + 1, 2 * SEED + 2])
async def test_delivery_reports_match_the_log(seed: int) -> None:
    random = Random(seed)
    sent = Sent()
    settings: dict[str, Any] = {"request_timeout_ms": 200, "metadata_max_age_ms": 50, "retry_backoff_max_ms": 50}
    async with FakeBroker(1) as first, FakeBroker(2, same_cluster_as=first) as second:
        brokers = [first, second]
        logs = first.add_topic("t", PARTITIONS).logs
        for log in logs:
            validate(log)
        normal_actions = [broker.action_for for broker in brokers]
        for broker in brokers:
            misbehave(broker, random)
        async with asyncio.timeout(LONG_SECONDS), flyq.connect([first.address, second.address], **settings) as client:
            producer = client.producer(
                raise_errors=False, delivery_timeout_ms=random.choice([200, 5000]), batch_size=1024
            )
            tasks = [sent.work(producer, name, random) for name in range(4)]
            await asyncio.gather(trouble(brokers, random), *tasks)
            for broker, action_for in zip(brokers, normal_actions, strict=True):
                broker.action_for = action_for  # type: ignore[method-assign]
                broker.drop_connections()
            await producer.flush()
            assert producer.buffered_bytes == 0
        sent.check([[r.value for r in log.records()] for log in logs])
    assert sum(isinstance(reported, Delivery | flyq.RecordMetadata) for reported in sent.outcomes.values()) > 50
