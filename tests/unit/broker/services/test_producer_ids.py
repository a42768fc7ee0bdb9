"""Producer ids are allocated in blocks and never reused, and the next block is prefetched (M6)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from flyq.broker.cluster.producer_owners import broker_tag
from flyq.broker.services.writes.producer_ids import ProducerIds, init_producer_id
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, OutcomeUnknown
from flyq.model.messages.producer import InitProducerIdRequest, InitProducerIdResponse
from flyq.protocol import apis
from flyq.protocol.request import Request
from flyq.raft.interfaces import Applied
from tests.support.timeouts import HANG_SECONDS

MakeRequest = Callable[..., Request]


class Consensus:
    """Raises the configured errors first, then applies at once."""

    def __init__(self) -> None:
        self.machine = MetadataMachine("c")
        self.index = 0
        self.errors: list[FlyqError] = []
        self.gate: asyncio.Event | None = None

    async def propose(self, command: bytes) -> Applied:
        await asyncio.sleep(0)
        if self.gate is not None:
            await self.gate.wait()
        if self.errors:
            raise self.errors.pop()
        self.index += 1
        return Applied(self.index, self.machine.apply(self.index, command))


@pytest.fixture
def consensus(world: Any) -> Consensus:
    world.cluster.consensus = Consensus()
    return world.cluster.consensus


async def test_every_id_is_given_once(world: Any, consensus: Consensus) -> None:
    one, other = ProducerIds(world.cluster, 8), ProducerIds(world.cluster, 8)
    taken = await asyncio.gather(*(ids.allocate() for ids in (one, other) for _ in range(30)))
    assert len(set(taken)) == 60
    assert consensus.index <= 12


async def test_the_next_block_is_fetched_early(world: Any, consensus: Consensus) -> None:
    ids = ProducerIds(world.cluster, 8)
    for _ in range(5):
        await ids.allocate()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert consensus.index == 2
    consensus.gate = asyncio.Event()
    for _ in range(11):
        async with asyncio.timeout(HANG_SECONDS):
            await ids.allocate()
    consensus.gate.set()
    await ids.allocate()


async def test_a_failed_refill_is_reported_and_retried(world: Any, consensus: Consensus) -> None:
    ids = ProducerIds(world.cluster, 8)
    consensus.errors = [BrokerBusy("later")]
    found = await asyncio.gather(ids.allocate(), ids.allocate(), return_exceptions=True)
    assert [type(one) for one in found] == [BrokerBusy, BrokerBusy]
    assert await ids.allocate() == 0


async def test_an_unknown_outcome_costs_a_block(world: Any, consensus: Consensus) -> None:
    ids = ProducerIds(world.cluster, 8)
    consensus.errors = [OutcomeUnknown(""), OutcomeUnknown("")]
    assert await ids.allocate() == 0
    consensus.errors = [OutcomeUnknown("")] * 3
    with pytest.raises(OutcomeUnknown):
        await ids.bump(0, 0)


async def test_the_handler(world: Any, consensus: Consensus, make_request: MakeRequest) -> None:
    world.configure(image=lambda: consensus.machine.image)
    handler = partial(init_producer_id, world.cluster, ProducerIds(world.cluster))

    async def init_producer(*identity: int) -> Any:
        return (await handler(make_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest(*identity)))).message

    tag = broker_tag(world.cluster.broker_id, world.cluster.image())
    assert 0 < tag < 2**53
    assert await init_producer() == InitProducerIdResponse(tag, 0)
    assert await init_producer() == InitProducerIdResponse(tag + 1, 0)
    assert await init_producer(tag + 1, 0) == InitProducerIdResponse(tag + 1, 1)
    assert await init_producer(tag + 1, 32_767) == InitProducerIdResponse(tag + 1000, 0), "no epoch is left"
    for identity in ((1, -1), (-1, 3), (10**9, 0)):
        with pytest.raises(InvalidRequest):
            await init_producer(*identity)
