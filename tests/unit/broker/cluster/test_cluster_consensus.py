"""Proposals from any broker: routing to the Raft leader, retries and errors."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest

from flyq.broker.cluster import cluster_consensus
from flyq.broker.cluster.cluster_consensus import ClusterConsensus
from flyq.metadata.commands.reply import Reply, error_reply
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model import cbor
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    BrokerUnreachable,
    ConnectionLost,
    CorruptState,
    FlyqError,
    InvalidRequest,
    NotAvailable,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    ReadOnlyFolder,
    RequestTimedOut,
    StorageFailed,
    TopicExists,
)
from flyq.model.limits import MAX_COMMAND_BYTES
from flyq.raft.interfaces import Applied
from flyq.replica.peers.calls import Method

IMAGE = MetadataImage("c")


class FakeNode:
    """Its `script` says how each proposal ends; commands that succeed are applied when `apply` is called."""

    def __init__(self, node_id: int = 1, leader: int | None = 1) -> None:
        self.node_id = node_id
        self.leads = leader
        self.index = 0
        self.commands: list[bytes] = []
        self.script: list[FlyqError] = []
        self.known = asyncio.Event()
        self.known.set()
        self.hang = False
        self._applied: list[Callable[[int, Any], None]] = []
        self._restored: list[Callable[[int], None]] = []

    def leader(self) -> int | None:
        return self.leads if self.known.is_set() else None

    def is_leader(self) -> bool:
        return self.leads == self.node_id

    def applied_index(self) -> int:
        return self.index

    async def wait_for_leader(self) -> int | None:
        await self.known.wait()
        return self.leads

    def subscribe(self, applied: Any, restored: Any = None) -> None:
        self._applied.append(applied)
        self._restored.append(restored)

    def apply(self, index: int) -> None:
        self.index = index
        for applied in self._applied:
            applied(index, None)

    def restore(self, index: int) -> None:
        self.index = index
        for restored in self._restored:
            restored(index)

    async def propose(self, command: bytes) -> Applied:
        if self.hang:
            await asyncio.Event().wait()
        if self.script:
            raise self.script.pop(0)
        self.commands.append(command)
        self.apply(self.index + 1)
        reply = error_reply(TopicExists("there")) if command == b"again" else Reply({"at": self.index})
        return Applied(self.index, Outcome(reply, (), IMAGE, IMAGE))

    async def barrier(self) -> int:
        if self.script:
            raise self.script.pop(0)
        return self.index

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    async def take_snapshot(self) -> None: ...


class FakeCalls:
    """Calls the other brokers' consensus directly, or ends as `script` says."""

    def __init__(self) -> None:
        self.others: dict[int, ClusterConsensus] = {}
        self.script: list[FlyqError | bytes] = []
        self.requests: list[tuple[int, int]] = []
        self.after: Callable[[], None] = lambda: None

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Any] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        self.requests.append((peer, method))
        self.after()
        if self.script:
            event = self.script.pop(0)
            if isinstance(event, bytes):
                return event, memoryview(b"")
            raise event
        other = self.others[peer]
        handler = {Method.PROPOSE: other.handle_propose, Method.BARRIER: other.handle_barrier}[Method(method)]
        found: Awaitable[Any] = handler(9, body, memoryview(b"".join(payload)))
        async with asyncio.timeout(timeout):
            head, _ = await found
        return head, memoryview(b"")


class Pair:
    """Broker 1 sends the requests; broker 2 leads."""

    def __init__(self) -> None:
        self.node, self.other = FakeNode(1, 2), FakeNode(2, 2)
        self.calls = FakeCalls()
        self.consensus = ClusterConsensus(self.node, self.calls, lambda: IMAGE)
        self.calls.others[2] = ClusterConsensus(self.other, FakeCalls(), lambda: IMAGE)


def soon(seconds: float = 5.0) -> float:
    return asyncio.get_running_loop().time() + seconds


async def test_the_leader_proposes_itself() -> None:
    node, calls = FakeNode(1, 1), FakeCalls()
    applied = await ClusterConsensus(node, calls, lambda: IMAGE).propose(b"x")
    assert applied.result.reply.payload == {"at": 1}
    assert (node.commands, calls.requests) == ([b"x"], [])


async def test_followers_forward_to_the_leader_and_wait_for_the_local_apply() -> None:
    pair = Pair()
    task = asyncio.ensure_future(pair.consensus.propose(b"x", soon()))
    await asyncio.wait([task], timeout=0.05)
    assert pair.other.commands == [b"x"] and not task.done()
    pair.node.apply(1)
    applied = await task
    assert isinstance(applied.result, Outcome)
    assert (applied.index, applied.result.reply.unwrap()) == (1, {"at": 1})
    assert (applied.result.records, applied.result.after) == ((), IMAGE)


@pytest.mark.parametrize("failure", [ReadOnlyFolder, StorageFailed, CorruptState])
async def test_the_failure_of_a_controller_s_disk_does_not_reach_clients(failure: type[FlyqError]) -> None:
    pair = Pair()
    pair.node.index = 1
    pair.other.script = [failure("the disk")]
    assert (await pair.consensus.propose(b"x", soon(60))).index == 1
    pair.other.script = [failure("the disk")]
    assert await pair.consensus.barrier(soon(60)) == 1
    assert pair.other.commands == [b"x"]
    pair.other.script = [failure("the disk")]
    with pytest.raises(BrokerShuttingDown, match="the disk"):
        await pair.calls.others[2].propose(b"y")


async def test_a_snapshot_counts_as_applied() -> None:
    pair = Pair()
    task = asyncio.ensure_future(pair.consensus.propose(b"x", soon()))
    await asyncio.wait([task], timeout=0.05)
    pair.node.restore(7)
    assert (await task).index == 1


async def test_a_refusal_is_passed_on_unchanged() -> None:
    pair = Pair()
    pair.node.index = 1
    with pytest.raises(TopicExists, match="there"):
        (await pair.consensus.propose(b"again", soon())).result.reply.unwrap()


@pytest.mark.parametrize("error", [NotLeader(), NotReady(), BrokerShuttingDown(), BrokerUnreachable()])
async def test_an_unproposed_command_is_retried(error: FlyqError) -> None:
    pair = Pair()
    pair.calls.script = [error, error]
    pair.node.index = 1
    await pair.consensus.propose(b"x", soon())
    assert pair.other.commands == [b"x"]
    assert len(pair.calls.requests) == 3


async def test_a_retry_goes_to_the_new_leader_even_if_it_is_local() -> None:
    pair = Pair()
    pair.calls.script = [NotLeader()]
    pair.calls.after = lambda: setattr(pair.node, "leads", 1)
    await pair.consensus.propose(b"x", soon())
    assert (pair.node.commands, pair.other.commands) == ([b"x"], [])


@pytest.mark.parametrize("error", [OutcomeUnknown(), RequestTimedOut(), ConnectionLost(), b"\xff", cbor.encode([1])])
async def test_an_unknown_outcome_is_reported_and_never_repeated(error: FlyqError | bytes) -> None:
    pair = Pair()
    pair.calls.script = [error]
    with pytest.raises(OutcomeUnknown, match="not known whether the command took effect"):
        await pair.consensus.propose(b"x", soon())
    assert len(pair.calls.requests) == 1


async def test_an_own_proposal_that_takes_too_long_has_an_unknown_outcome() -> None:
    node = FakeNode()
    node.hang = True
    with pytest.raises(OutcomeUnknown):
        await ClusterConsensus(node, FakeCalls(), lambda: IMAGE).propose(b"x", soon(0.02))


@pytest.mark.parametrize("error", [BrokerBusy("full"), InvalidRequest("no")])
async def test_other_errors_reach_the_caller(error: FlyqError) -> None:
    pair = Pair()
    pair.calls.script = [error]
    with pytest.raises(type(error), match=error.message):
        await pair.consensus.propose(b"x", soon())
    assert pair.other.commands == []


async def test_no_leader_until_the_deadline() -> None:
    pair = Pair()
    pair.node.known.clear()
    with pytest.raises(NotAvailable, match=r"none has been elected.*nothing was done"):
        await pair.consensus.propose(b"x", soon(0.02))
    with pytest.raises(NotAvailable):
        await pair.consensus.barrier(soon(0.02))


async def test_retries_stop_before_a_distant_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_consensus, "LEADER_WAIT_SECONDS", 0.05)
    pair = Pair()
    pair.calls.script = [NotLeader("there is no leader")] * 100
    with pytest.raises(NotAvailable, match="broker 2: there is no leader"):
        await pair.consensus.propose(b"x", soon(60))
    assert pair.other.commands == []


async def test_a_command_not_applied_locally_times_out() -> None:
    pair = Pair()
    with pytest.raises(RequestTimedOut, match="committed, but not applied on this broker yet"):
        await pair.consensus.propose(b"x", soon(0.02))


async def test_a_barrier_is_retried_after_any_failure() -> None:
    pair = Pair()
    pair.calls.script = [OutcomeUnknown(), RequestTimedOut(), NotLeader()]
    pair.other.index = 5
    responded = asyncio.Event()
    pair.calls.after = lambda: responded.set() if len(pair.calls.requests) == 4 else None
    task = asyncio.ensure_future(pair.consensus.barrier(soon()))
    await responded.wait()
    await asyncio.wait([task], timeout=0.02)
    assert not task.done()
    pair.node.apply(6)
    assert await task == 6


async def test_stopping_the_node_ends_every_wait() -> None:
    pair = Pair()
    task = asyncio.ensure_future(pair.consensus.propose(b"x", soon()))
    await asyncio.wait([task], timeout=0.02)
    await pair.consensus.stop()
    with pytest.raises(BrokerShuttingDown, match="was committed"):
        await task
    pair.node.known.clear()
    pair.node.leads = None
    pair.node.known.set()
    with pytest.raises(BrokerShuttingDown, match="nothing was done"):
        await pair.consensus.propose(b"x", soon())


async def test_a_request_may_have_its_own_deadline() -> None:
    pair = Pair()
    pair.node.known.clear()
    with pytest.raises(NotAvailable):
        await pair.consensus.within(soon(0.02)).propose(b"x")
    pair.node.known.set()
    pair.node.index = 9
    assert await pair.consensus.within(soon()).barrier() == 9


async def test_malformed_requests_are_refused() -> None:
    pair = Pair()
    for body in (b"", b"\xff", cbor.encode(1), cbor.encode([1, 2])):
        with pytest.raises(FlyqError):
            await pair.consensus.handle_propose(2, body, memoryview(b"x"))
        with pytest.raises(FlyqError):
            await pair.consensus.handle_barrier(2, body, memoryview(b""))
    with pytest.raises(InvalidRequest):
        await pair.consensus.handle_propose(2, cbor.encode([1]), memoryview(bytes(MAX_COMMAND_BYTES + 1)))
    with pytest.raises(InvalidRequest):
        await pair.consensus.propose(bytes(MAX_COMMAND_BYTES + 1))
    assert pair.node.commands == []


async def test_a_committed_entry_is_awaited_only_while_a_leader_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_consensus, "LEADER_CHECK_SECONDS", 0.001)
    node = FakeNode(leader=2)
    waiter, deadline = cluster_consensus.AppliedIndexWaiter(node), asyncio.get_running_loop().time() + 3600
    first, second = (asyncio.ensure_future(waiter.until(index, deadline)) for index in (1, 2))
    assert not (await asyncio.wait([first, second], timeout=0.05))[0]
    node.apply(1)
    await first
    node.leads = None
    with pytest.raises(RequestTimedOut, match="committed, but not applied"):
        await asyncio.wait_for(second, 30)
