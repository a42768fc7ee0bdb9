"""The level on which the founders of a new cluster agree (M23)."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.broker.cluster import initial_level
from flyq.broker.cluster.initial_level import InitialLevel, agreed_level
from flyq.metadata.commands.commands import SetFeatureLevel
from flyq.metadata.image.image import BrokerState, MetadataImage, Roster
from flyq.model import cbor
from flyq.model.errors import NotAvailable, UnsupportedVersion
from flyq.model.request import Reply
from flyq.raft.interfaces import Applied
from tests.support.metadata.cluster import MetadataCluster
from tests.support.waiting import until

LEVEL = 13


@pytest.mark.parametrize(
    ("offer", "supported", "incarnation", "level"),
    [(13, 13, 4, 13), (8, 13, 1, 8), (1, 13, 1, 1), (None, 12, 1, 12), (None, 13, 1, 13), (None, 12, 2, 1)],
)
def test_the_lowest_offer_decides(offer, supported, incarnation, level):
    brokers = {1: BrokerState(1, 1, b"", {}, level=13), 2: BrokerState(2, incarnation, b"", {}, level=supported)}
    assert agreed_level(MetadataImage("c", brokers=brokers), {1: 13, 2: offer}) == level


@pytest.mark.parametrize("supported", [12, 13])
def test_an_added_broker_counts_with_the_level_that_it_supports(supported):
    brokers = {1: BrokerState(1, 1, b"", {}, level=13), 4: BrokerState(4, 2, b"", {}, level=supported)}
    assert agreed_level(MetadataImage("c", brokers=brokers), {1: 13}) == supported


class Founder:
    """Broker 1 of the founders 1 and 2. Broker 2 responds with `offers`, which may be errors, once `may_respond`."""

    def __init__(self, own_offer, *offers):
        self.cluster = MetadataCluster(0)
        self.cluster.register(1, level=LEVEL)
        self.machine = SimpleNamespace(image=self.cluster.image)
        self.listeners, self.asked, self._offers = [], [], list(offers)
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        self.logs = Mock(incarnation_tracker=SimpleNamespace(offered_level=own_offer))
        control_plane = SimpleNamespace(
            machine=self.machine, consensus=self, calls=self, add_listener=self.listeners.append
        )
        self.barrier = AsyncMock()
        self.level = InitialLevel(control_plane, self.logs, 1, [1, 2])

    async def call(self, broker_id, *_, **__):
        self.asked.append(broker_id)
        await self.may_respond.wait()
        if isinstance(offer := self._offers.pop(0), Exception):
            raise offer
        return cbor.encode(offer), ()

    async def propose(self, command):
        applied = await self.cluster.propose(command)
        self.publish()
        return applied

    def publish(self, image=None):
        self.machine.image = image or self.cluster.image
        for listener in self.listeners:
            listener()

    def complete_the_cluster(self):
        self.cluster.register(2, level=LEVEL)
        self.publish()

    def remove_the_other_founder(self):
        brokers = {1: self.cluster.image.brokers[1]}
        self.publish(MetadataImage("c", brokers=brokers, roster=Roster(removed=frozenset({2}))))

    def describe_level(self, request):
        return Reply(self.machine.image.feature_level)

    async def offer(self):
        body, _ = await self.level.respond(2, b"", memoryview(b""))
        return cbor.decode(body)

    async def withdrawal(self):
        await until(lambda: self.logs.withdraw_offered_level.called)
        assert await self.offer() == 1


@pytest.fixture
async def found(monkeypatch):
    monkeypatch.setattr(initial_level, "_RETRY_SECONDS", 0)
    founders = []

    def make(*offers):
        founders.append(Founder(*offers))
        return founders[-1]

    yield make
    for founder in founders:
        await founder.level.stop()


@pytest.mark.parametrize(
    ("offers", "level"),
    [([LEVEL], LEVEL), ([8], 8), ([UnsupportedVersion("old")], LEVEL), ([NotAvailable("down"), "text", 8], 8)],
)
async def test_the_last_founder_starts_at_the_agreed_level_and_withdraws_its_offer(found, offers, level):
    founder = found(LEVEL, *offers)
    founder.complete_the_cluster()
    await founder.level.start()
    assert founder.machine.image.feature_level == level
    assert founder.asked == [2] * len(offers)
    await founder.withdrawal()


async def test_an_earlier_founder_serves_requests_and_decides_when_the_last_registers(found):
    founder = found(LEVEL, LEVEL)
    await founder.level.start()
    await asyncio.sleep(0)
    assert founder.level.after_decision(founder.describe_level)(None) == Reply(1)
    assert (await founder.offer(), founder.asked) == (LEVEL, [])
    founder.complete_the_cluster()
    await founder.withdrawal()
    assert founder.machine.image.feature_level == LEVEL


async def test_a_broker_without_an_offer_asks_nobody(found):
    founder = found(1)
    founder.complete_the_cluster()
    await founder.level.start()
    assert founder.level.after_decision(founder.describe_level) == founder.describe_level
    assert founder.asked == []
    founder.logs.withdraw_offered_level.assert_not_called()


async def test_a_level_that_another_founder_has_raised_needs_no_decision(found):
    founder = found(LEVEL)
    founder.cluster.do(SetFeatureLevel(LEVEL))
    founder.complete_the_cluster()
    await founder.level.start()
    assert founder.asked == []
    await founder.withdrawal()


async def test_a_withdrawn_offer_makes_the_broker_catch_up_with_the_decision(found):
    founder = found(LEVEL, 1)
    founder.complete_the_cluster()
    await founder.level.start()
    assert (founder.machine.image.feature_level, founder.barrier.await_count) == (1, 1)


async def test_a_refused_level_is_proposed_again(found):
    founder = found(LEVEL, LEVEL, 8)
    founder.complete_the_cluster()
    founder.cluster.register(3, level=8)  # this broker learns of it only with the refusal
    await founder.level.start()
    assert founder.machine.image.feature_level == 8


async def test_a_committed_level_needs_no_outcome(found):
    founder = found(LEVEL, LEVEL)
    founder.propose = AsyncMock(return_value=Applied(9, None))
    founder.complete_the_cluster()
    await founder.level.start()
    await founder.withdrawal()
    founder.propose.assert_awaited_once()


@pytest.mark.parametrize("is_being_asked", [False, True])
async def test_the_removal_of_a_founder_leaves_the_level_alone(found, is_being_asked):
    founder = found(LEVEL, LEVEL)
    founder.may_respond.clear()
    await founder.level.start()
    if is_being_asked:
        founder.complete_the_cluster()
        await until(lambda: founder.asked)
    founder.remove_the_other_founder()
    founder.may_respond.set()
    await founder.withdrawal()
    assert founder.cluster.image.feature_level == 1


async def deciding(found):
    """Return a founder that waits for the other's offer."""
    founder = found(LEVEL, LEVEL)
    founder.may_respond.clear()
    await founder.level.start()
    founder.complete_the_cluster()
    return founder


async def test_requests_wait_only_while_the_level_is_being_decided(found):
    founder = await deciding(found)
    immediate = founder.level.after_decision(founder.describe_level)
    waiting = founder.level.after_decision(AsyncMock(side_effect=founder.describe_level))
    silent = founder.level.after_decision(lambda request: None)
    replies = asyncio.gather(immediate(None), waiting(None), silent(None))
    founder.may_respond.set()
    assert await replies == [Reply(LEVEL), Reply(LEVEL), None]
    assert immediate(None) == Reply(LEVEL)
    assert founder.level.after_decision(founder.describe_level) == founder.describe_level


async def test_requests_do_not_wait_for_a_fenced_founder(found):
    founder = await deciding(found)
    founder.cluster.fence(2)
    founder.publish()
    assert founder.level.after_decision(founder.describe_level)(None) == Reply(1)


async def test_all_requests_share_one_time_limit(found, monkeypatch):
    monkeypatch.setattr(initial_level, "_WAIT_SECONDS", 0.01)
    founder = await deciding(found)
    handler = founder.level.after_decision(founder.describe_level)
    assert await handler(None) == Reply(1)
    await asyncio.sleep(0.002)  # a timer may run up to a millisecond early
    assert handler(None) == Reply(1)
