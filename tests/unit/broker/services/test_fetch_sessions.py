"""A fetch session gives its client what full fetches would, and costs time only for partitions that changed."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from msgspec.structs import replace

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.fetch.limits import LeftOutPartitions
from flyq.broker.services.fetch.session_cache import FetchSessionCache
from flyq.broker.services.reads.visible_reads import Reader
from flyq.model import limits
from flyq.model.errors import (
    FetchSessionNotFound,
    InvalidFetchSessionEpoch,
    InvalidRequest,
    NotAuthorized,
)
from flyq.model.messages import core as m
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.replica.readable import StoredRead
from tests.support.brokers.fetch_sessions import LONG_MS, Client, Partition, at, sizes, turns


@pytest.fixture
def partitions(world: Any) -> list[Partition]:
    return [world.add(Partition(1, number)) for number in range(3)]


@pytest.fixture
async def client(world: Any, partitions: list[Partition]) -> Client:
    client = Client(world)
    assert sizes(client.send(at(0), at(1), at(2))) == [(0, 0), (1, 0), (2, 0)] and client.id
    return client


async def test_idle_partitions_are_not_touched(world: Any, client: Client, partitions: list[Partition]) -> None:
    for idle in partitions[:2]:
        del world.partitions.by_id[idle.id], idle.records, idle.high_watermark  # any use fails
    checks = client.checks
    for offset in range(3):
        waiting = client.send(at(2, offset), max_wait_ms=LONG_MS)
        partitions[2].append(b"abc")
        assert sizes(await waiting) == [(2, 3)]
    assert sizes(client.send(at(2, 3))) == [] and client.checks == checks
    assert [offset for offset, _ in partitions[2].reads[-3:]] == [0, 1, 2], "a caught-up partition is not read either"


async def test_an_idle_session_keeps_only_partitions_that_it_watches(
    client: Client, partitions: list[Partition]
) -> None:
    """It would not learn that another one was deleted, and would keep its log in memory."""
    waiting = client.send(max_wait_ms=LONG_MS)
    partitions[0].append(b"during a fetch")
    waiting.cancel()
    partitions[1].append(b"between fetches")
    slots = client.handler._sessions._sessions[client.id].slots.values()
    assert [slot.partition for slot in slots] == [None, None, partitions[2]]
    assert sizes(client.send()) == [(0, 14), (1, 15)]


async def test_a_timeout_reports_offsets_that_moved(client: Client, partitions: list[Partition]) -> None:
    partitions[1].open_from = 0
    waiting = client.send(max_wait_ms=1)
    partitions[1].append(b"undecided")
    [result] = (await waiting).message.partitions
    assert (result.partition, result.size, result.undecided) == (1, 0, (0, 1))


async def test_records_are_repeated_until_the_client_advances(client: Client, partitions: list[Partition]) -> None:
    lost = client.send(max_wait_ms=LONG_MS, min_bytes=100)
    partitions[0].append(b"abc")
    await turns()
    lost.cancel()
    assert sizes(client.send()) == sizes(client.send()) == [(0, 3)]
    assert sizes(client.send(at(0, 1))) == []
    assert sizes(client.send(m.FetchPartition(1, 0, 1))) == [(0, 0)], "a seek is confirmed"


async def test_a_cancelled_fetch_hides_no_records(client: Client, partitions: list[Partition]) -> None:
    partitions[0].append(b"a")
    assert sizes(client.send()) == [(0, 1)]
    partitions[0].append(b"bc")
    client.send(max_wait_ms=LONG_MS, min_bytes=100).cancel()
    assert sizes(client.send(at(0, 1))) == [(0, 2)]


@pytest.mark.parametrize("record_sizes", [(10, 10, 10), (10, 100, 100), (100, 100, 100)])
async def test_partitions_take_turns(client: Client, partitions: list[Partition], record_sizes: Any) -> None:
    for partition, size in zip(partitions, record_sizes, strict=True):
        partition.append(*[b"x" * size] * 10)
    served = [[number for number, size in sizes(client.send(max_bytes=15)) if size] for _ in range(6)]
    assert served == [[0], [1], [2]] * 2


async def test_an_almost_full_response_reads_no_further(client: Client, partitions: list[Partition]) -> None:
    for partition in partitions:
        partition.append(b"x" * 1_048_576)
        partition.reads.clear()
    assert [number for number, size in sizes(client.send(max_bytes=2_200_000)) if size] == [0, 1]
    assert sum(len(partition.reads) for partition in partitions) == 2
    assert [number for number, size in sizes(client.send(max_bytes=2_200_000)) if size] == [2, 0]


async def test_the_next_request_ends_a_waiting_fetch(client: Client, partitions: list[Partition]) -> None:
    partitions[0].cold = cold = asyncio.get_running_loop().create_future()
    partitions[0].append(b"abc")
    first = client.send(max_wait_ms=LONG_MS)
    second = client.send(max_wait_ms=LONG_MS)
    cold.set_result(StoredRead(b"abc", 1, None))
    assert (await first).message == m.FetchResponse([], client.id)
    assert sizes(second) == [(0, 3)] and second.payload == [b"abc"]


async def test_a_change_during_a_disk_read_is_not_missed(client: Client, partitions: list[Partition]) -> None:
    partitions[2].cold = cold = asyncio.get_running_loop().create_future()
    waiting = client.send(at(2), max_wait_ms=LONG_MS)
    partitions[0].append(b"abc")
    await turns()
    cold.set_result(StoredRead(b"", 0, None))
    assert sizes(await waiting) == [(0, 3)]


async def test_sessions_belong_to_their_principal_and_epoch(client: Client) -> None:
    owner, client.peer = client.peer, Peer(principal="User:bob")
    session = {"session_id": client.id, "session_epoch": 1}
    with pytest.raises(FetchSessionNotFound):
        client.send()
    client.send(session_epoch=m.NO_SESSION)
    client.peer = owner
    with pytest.raises(InvalidFetchSessionEpoch):
        client.send(**session | {"session_epoch": 2})
    with pytest.raises(InvalidRequest):
        client.send(**session, backwards=True)
    assert client.send(**session).message.session_id == session["session_id"]
    assert m.next_session_epoch(2**31 - 1) == 1


async def test_other_token_scopes_are_authorized_again(client: Client) -> None:
    client.denied, client.peer = {1}, Peer(principal="User:ann", scopes=("write",))  # type: ignore[arg-type]
    assert [result.error for result in client.send().message.partitions] == [NotAuthorized.code] * 3


async def test_a_declined_fetch_is_still_authorized(client: Client, partitions: list[Partition]) -> None:
    partitions[0].append(b"secret")
    client.deny(1)
    reply = client.send(at(0), at(0), session_epoch=m.NEW_SESSION)
    assert [result.error for result in reply.message.partitions] == [NotAuthorized.code] * 2
    assert not reply.message.session_id and not reply.payload


@pytest.mark.parametrize(
    "fields", [{"session_epoch": m.NO_SESSION}, {"forget": [m.PartitionRef(1, number) for number in range(4)]}]
)
async def test_a_closed_session_leaves_no_state(world: Any, client: Client, partitions: Any, fields: Any) -> None:
    assert world.counted("flyq_fetch_sessions") == {(): 1} and world.counted("flyq_fetch_session_partitions") == {(): 3}
    session_id, waiting = client.id, client.send(max_wait_ms=LONG_MS)
    assert client.send(**fields).message == m.FetchResponse([], 0)
    assert not (await waiting).message.partitions
    assert not any(partition.watchers for partition in partitions) and not client.handler.sleeping
    assert world.counted("flyq_fetch_sessions") == world.counted("flyq_fetch_session_partitions") == {(): 0}
    with pytest.raises(FetchSessionNotFound):
        client.send(session_id=session_id)


def test_limits_and_eviction(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_FETCH_SESSIONS", 2)
    monkeypatch.setattr(limits, "MAX_FETCH_SESSION_PARTITIONS", 10)
    cache, peer = FetchSessionCache(world.logs.metrics, lambda: True), Peer()

    def create(size: int, now: float) -> Any:
        return cache.create(peer, m.FetchRequest([at(n) for n in range(size)]), Reader(), None, now)

    def use(session: Any, now: float, size: int = 0) -> None:
        request = m.FetchRequest([at(n) for n in range(size)], session_id=session.id, session_epoch=session.epoch)
        cache.resume(peer, request, Reader(), None, now)

    assert create(11, 0) is None
    small, large = create(2, 0), create(4, 0)
    assert create(3, 100) is None, "recent sessions are kept"
    use(small, 110), use(large, 110)
    assert create(2, 130) is None, "only a larger session evicts one that is in use"
    medium = create(3, 140)
    assert medium.id and large.id and not small.id
    use(medium, 240)
    assert create(1, 250) and medium.id and not large.id
    with pytest.raises(FetchSessionNotFound, match="no room"):
        use(medium, 250, size=10)
    assert world.counted("flyq_fetch_session_partitions") == {(): 1}
    assert world.counted("flyq_fetch_sessions_evicted_total") == {(): 3}
    assert world.counted("flyq_fetch_sessions_declined_total") == {(): 3}


class Comparison:
    """Changes partitions at random, and compares a session's responses with those of full fetches."""

    def __init__(self, world: Any, seed: int) -> None:
        self.world, self.random, self.lease = world, random.Random(seed), True
        self.keys = [(topic_id, number) for topic_id in (1, 2) for number in range(4)]
        for key in self.keys:
            world.add(Partition(*key))
        world.logs.lease_held = lambda: self.lease
        self.client = Client(world)
        self.reference = FetchHandler(world.logs, self.client.require)
        self.wanted: dict[tuple[int, int], m.FetchPartition] = {}
        """The session's partitions, in the order in which Kafka would read them."""
        self.known: dict[tuple[int, int], m.FetchResult] = {}
        self.uncommitted = False

    def change(self) -> None:
        key, choice = self.random.choice(self.keys), self.random.random()
        partition = self.world.partitions.by_id.get(key)
        if partition is None:
            self.world.add(Partition(*key)).lease_held = self.lease
        elif choice < 0.65:
            if choice < 0.2:
                partition.open_from = partition.high_watermark if partition.open_from is None else None
            partition.append(self.random.randbytes(self.random.choice((3, 10, 22))).hex().encode())
        elif choice < 0.75:
            partition.log_start_offset = self.random.randint(partition.log_start_offset, partition.high_watermark)
            partition.watchers.changed()
        elif choice < 0.78:
            partition.closed = True
            del self.world.partitions.by_id[key]
            partition.watchers.changed()
        elif choice < 0.81:
            self.client.deny(*self.random.choice(((), (), (), (key[0],))))
        elif choice < 0.84 or not self.lease:
            self.lease = not self.lease
            for partition in self.world.partitions.partitions:
                partition.lease_held = self.lease

    def next_request(self) -> tuple[list[m.FetchPartition], list[m.PartitionRef]]:
        """Consume, add and forget partitions."""
        updates, forget = [], []
        for key in self.keys:
            partition, choice = self.world.partitions.by_id.get(key), self.random.random()
            if key in self.wanted and choice < 0.04 and len(self.wanted) > 1:
                del self.wanted[key]
                self.known.pop(key, None)
                forget.append(m.PartitionRef(*key))
            elif not self.wanted or choice > (0.2 if key in self.known and self.is_behind(key) else 0.9):
                end = 0 if partition is None else partition.high_watermark
                offset = max(0, end - self.random.choice((0, 0, 0, 1, 3)))
                self.wanted[key] = m.FetchPartition(*key, offset, self.random.choice((30, 1000)), position_epoch=1)
                updates.append(self.wanted[key])
        return updates, forget

    def is_behind(self, key: tuple[int, int]) -> bool:
        return bool(self.known[key].error) or self.known[key].high_watermark > self.wanted[key].offset

    async def step(self) -> None:
        client, incremental = self.client, self.client.epoch > 0
        for _ in range(self.random.randrange(3)):
            self.change()
        updates, forget = self.next_request()
        self.uncommitted ^= self.random.random() < 0.03
        options = {
            "max_wait_ms": self.random.choice((0, LONG_MS)) * incremental,
            "min_bytes": self.random.choice((1, 40)),
            "max_bytes": self.random.choice((50, 1000)),
            "read_uncommitted": self.uncommitted,
        }
        self.world.allowance = 64 * 1024 if self.random.random() < 0.03 else 1 << 20
        client.handler._source.left_out = LeftOutPartitions()  # a full fetch would reorder its reads by this history
        self.reference._source.left_out = LeftOutPartitions()
        allowed = [wanted for wanted in self.wanted.values() if wanted.topic_id not in client.denied]
        urgent = {"max_wait_ms": 0} if len(allowed) < len(self.wanted) else {}
        expected = self.reference.fetch(ServiceRequest(client.peer, m.FetchRequest(allowed, **options | urgent)))
        actual = client.send(*updates, forget=forget, **options)
        assert isinstance(actual, Reply) == isinstance(expected, Reply)
        if not isinstance(actual, Reply):
            for _ in range(self.random.randrange(4)):
                if not actual.done():
                    self.change()
                    await turns()
                assert actual.done() == expected.done()
            if not actual.done():
                if self.random.random() < 0.2:  # the connection is lost
                    actual.cancel(), expected.cancel()
                    return
                actual.time_out(), expected.time_out()
            actual, expected = await actual, await expected
        self.compare(actual, expected, incremental)

    def compare(self, actual: Reply[m.FetchResponse], expected: Reply[m.FetchResponse], incremental: bool) -> None:
        assert actual.payload == list(expected.payload)
        listed = {(result.topic_id, result.partition): result for result in actual.message.partitions}
        full = {(result.topic_id, result.partition): result for result in expected.message.partitions}
        assert list(listed) == [key for key in self.wanted if key in listed]
        for key in list(self.wanted):
            if key not in full:
                assert listed[key].error == NotAuthorized.code
            else:
                result = full[key]
                needed = result.error or not result.lease or result != self.known.get(key)
                assert listed.get(key) == (result if needed else None)
            if key in listed:
                self.known[key] = replace(listed[key], size=0)
                if listed[key].size and incremental:
                    self.wanted[key] = self.wanted.pop(key)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
async def test_a_session_is_equivalent_to_full_fetches(world: Any, seed: int) -> None:
    comparison = Comparison(world, seed)
    for _ in range(400):
        await comparison.step()
