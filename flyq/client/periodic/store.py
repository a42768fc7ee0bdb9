"""The compacted topic that holds the states of one topic's schedules."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Self

import msgspec

from flyq.client import tracing
from flyq.client.admin.admin import Admin
from flyq.client.admin.missing_topics import create_if_missing
from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.backwards import read_backwards
from flyq.client.events import log
from flyq.client.periodic.schedule import SCHEDULE_HEADER, TICK_HEADER, Schedule
from flyq.client.periodic.state import State
from flyq.client.producer.producer import Producer
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.client.settings import ConsumerSettings, ProducerSettings
from flyq.model.ids import TopicPartition

_TRANSACTION_MS = 10_000
"""The open transaction of a killed worker holds back its partition's jobs for at most this long."""


async def create_topic(admin: Admin, name: str) -> list[str]:
    return await create_if_missing(
        admin, name, {"num_partitions": 1, "configs": {"cleanup.policy": "compact", "segment.bytes": "1MiB"}}
    )


async def read_states(cluster: Cluster, name: str) -> dict[str, State]:
    """Return the committed states by schedule name."""
    latest: dict[bytes | None, bytes | None] = {}
    async for record in read_backwards(cluster, ConsumerSettings(), [TopicPartition(name, 0)], sys.maxsize):
        latest.setdefault(record.key, record.value)
    states = {}
    for key, value in latest.items():
        if key is not None and value is not None:
            try:
                states[key.decode()] = msgspec.json.decode(value, type=State)
            except (msgspec.DecodeError, UnicodeError) as error:
                log.warning("ignoring the invalid state of schedule %r in topic %s: %s", key[:100], name, error)
    return states


class StateWriter:
    """Entering it fences the previous writer, and waits until that writer's last state is readable."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._name = name
        settings = ProducerSettings(
            transactional_id=name.encode(), transaction_timeout_ms=_TRANSACTION_MS, delivery_timeout_ms=_TRANSACTION_MS
        )
        self._producer: Producer = Producer(cluster, settings)
        assert isinstance(self._producer._writer, TransactionalWriter)
        self._producer._writer.driver.awaited_topic = name  # the last job's partition may be offline

    async def __aenter__(self) -> Self:
        await self._producer.__aenter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._producer.aclose()

    async def commit(self, states: Mapping[str, State], fired: Schedule | None = None) -> None:
        """Write the states, and the job of `fired` for its last tick, in one transaction."""
        producer, tracer = self._producer, tracing.active()
        async with producer.transaction():
            if fired is not None:
                added = (SCHEDULE_HEADER, fired.name.encode()), (TICK_HEADER, str(states[fired.name].last_ms).encode())
                await producer.send(fired.topic, fired.value, key=fired.key, headers=[*fired.headers, *added])
            with tracer.suppressed() if tracer else nullcontext():
                for name, state in states.items():
                    await producer.send(self._name, msgspec.json.encode(state), key=name.encode(), partition=0)
