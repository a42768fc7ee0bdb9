"""Forward proposals to the Raft leader and wait until they are applied locally. Raft itself never forwards (RF13).

A command that was certainly not proposed is retried. If it may have been proposed, `OutcomeUnknown` is raised (R6).
If there is no leader for several seconds, `NotAvailable` is raised and nothing was done.

Two calls are sent to the leader, both with the body `[VERSION]`. PROPOSE has the command as its payload, and returns
`[index, payload, code, message, details]`. BARRIER returns `[index]`, a Raft index at or above every entry that was
committed before the call. Error messages call the Raft leader the controller.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol, TypeVar

from flyq.broker.cluster.disk_reserve_proposer import DiskReserveProposer
from flyq.host.filesystem import Buffer
from flyq.metadata.commands.reply import Reply
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model import cbor
from flyq.model.errors import (
    BrokerShuttingDown,
    BrokerUnreachable,
    ConnectionLost,
    CorruptState,
    FlyqError,
    InvalidRequest,
    MalformedCbor,
    NotAvailable,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    ReadOnlyFolder,
    RequestTimedOut,
    StorageFailed,
)
from flyq.model.limits import MAX_COMMAND_BYTES
from flyq.raft.interfaces import Applied, AppliedCallback, Consensus, RestoredCallback
from flyq.replica.peers.calls import Method

T = TypeVar("T")

VERSION = 1
DEADLINE_SECONDS = 30.0
"""The time limit of a call whose caller passes no deadline."""
LEADER_WAIT_SECONDS = 6.0
"""How long to wait for a leader before raising `NotAvailable`. It allows for an election and its first retries."""
LEADER_CHECK_SECONDS, MAX_LEADERLESS_CHECKS = 1.0, 4
"""Limit the wait for a committed entry while no leader is known that could send it."""
INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.02, 0.25

_NOT_PROPOSED_ERRORS = (NotLeader, NotReady, BrokerShuttingDown, BrokerUnreachable)
_FAILED_NODE_ERRORS = (ReadOnlyFolder, StorageFailed, CorruptState)
"""A Raft node that has stopped after one of these errors refuses new calls with it. Another leader will be elected."""
_UNKNOWN_OUTCOME_ERRORS = (RequestTimedOut, ConnectionLost, OutcomeUnknown)


class AppliedIndexWaiter:
    """Waits for Raft indexes to be applied locally. It subscribes to `node`, so create it before the node starts."""

    def __init__(self, node: Consensus) -> None:
        self._node = node
        self._sequence = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._error: FlyqError | None = None
        node.subscribe(self._on_applied, self._wake_up_to)

    async def until(self, index: int, deadline: float) -> None:
        """Wait until `index` is applied. Raises `RequestTimedOut`, or the error passed to `fail_all`.

        The wait ends early if this node stays without a leader, as it does when only its Raft port is cut off.
        """
        loop, leaderless_checks = asyncio.get_running_loop(), 0
        while self._node.applied_index() < index:
            if self._error is not None:
                raise self._error
            future: asyncio.Future[None] = loop.create_future()
            heapq.heappush(self._waiting, (index, next(self._sequence), future))
            check_at = loop.time() + LEADER_CHECK_SECONDS
            try:
                async with asyncio.timeout_at(min(deadline, check_at)):
                    await future
                    return
            except TimeoutError:
                leaderless_checks = leaderless_checks + 1 if self._node.leader() is None else 0
                if deadline <= check_at or leaderless_checks == MAX_LEADERLESS_CHECKS:
                    raise RequestTimedOut("the change is committed, but not applied on this broker yet") from None

    def fail_all(self, error: FlyqError) -> None:
        """Fail current and future waits with `error`, because no more entries will be applied."""
        self._error = error
        waiting, self._waiting = self._waiting, []
        for _, _, future in waiting:
            if not future.done():
                future.set_exception(error)

    def _on_applied(self, index: int, _: Any) -> None:
        self._wake_up_to(index)

    def _wake_up_to(self, index: int) -> None:
        while self._waiting and (self._waiting[0][0] <= index or self._waiting[0][2].done()):
            future = heapq.heappop(self._waiting)[2]
            if not future.done():
                future.set_result(None)


class Calls(Protocol):
    """The part of the peer network that makes request-response calls to other brokers."""

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Buffer] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        """Call a peer and return the body and payload of its response.

        Raises the peer's error, `BrokerUnreachable` if nothing was sent, or `RequestTimedOut` or `OutcomeUnknown` if no
        response arrived.
        """
        ...


class RaftNode(Consensus, Protocol):
    """This broker's Raft node. Implemented by `flyq.raft.node.ClusterNode`."""

    async def wait_for_leader(self) -> int | None:
        """Wait until a leader is known and return its id, or None if the node stops first."""
        ...


class ClusterConsensus:
    """A `Consensus` that forwards proposals and barriers to the Raft leader.

    Use it only on the event loop. It subscribes to `node`, so create it before the node starts. `image` returns the
    latest applied metadata. `make_room` releases the reserved disk space, so that an essential command can be stored
    on a full disk.
    """

    def __init__(
        self,
        node: RaftNode,
        peers: Calls,
        image: Callable[[], MetadataImage],
        make_room: Callable[[], bool] = lambda: False,
    ) -> None:
        self.node_id = node.node_id
        self.propose_locally = DiskReserveProposer(node, make_room)
        """Proposes without forwarding, so it fails unless this node is the leader."""
        self._node = node
        self._peers = peers
        self._image = image
        self._waiter = AppliedIndexWaiter(node)

    # -- delegated to the node ------------------------------------------------------------------------------

    async def start(self) -> None:
        await self._node.start()

    async def stop(self) -> None:
        self._waiter.fail_all(BrokerShuttingDown("the broker is stopping; the change was committed"))
        await self._node.stop()

    def leader(self) -> int | None:
        return self._node.leader()

    def is_leader(self) -> bool:
        return self._node.is_leader()

    def applied_index(self) -> int:
        return self._node.applied_index()

    def subscribe(self, applied: AppliedCallback, restored: RestoredCallback | None = None) -> None:
        self._node.subscribe(applied, restored)

    async def take_snapshot(self) -> None:
        await self._node.take_snapshot()

    # -- proposals ------------------------------------------------------------------------------------------

    def within(self, deadline: float) -> DeadlineConsensus:
        """Return a view of this object whose calls all use `deadline` (event loop time), for one request."""
        return DeadlineConsensus(self, deadline)

    async def propose(self, command: bytes, deadline: float | None = None) -> Applied:
        """Propose through the leader; see `Consensus.propose`.

        The `result` is an `Outcome`. For a forwarded command it has the reply but no records. Also raises
        `NotAvailable` (no leader; nothing was done) and `RequestTimedOut` (committed, but not yet applied locally).
        """
        if len(command) > MAX_COMMAND_BYTES:
            raise InvalidRequest(f"a command can have at most {MAX_COMMAND_BYTES} bytes, not {len(command)}")
        deadline = _deadline(deadline)

        async def run_locally() -> Applied:
            async with asyncio.timeout_at(deadline):
                return await self.propose_locally(command)

        async def forward(leader: int) -> Applied:
            body, _ = await self._peers.call(
                leader, Method.PROPOSE, _REQUEST_BODY, [command], timeout=_time_left(deadline)
            )
            return _decode_proposed(body)

        try:
            applied = await self._call_leader(run_locally, forward, deadline, _NOT_PROPOSED_ERRORS)
        except (*_UNKNOWN_OUTCOME_ERRORS, TimeoutError) as error:
            raise OutcomeUnknown(
                f"the controller did not respond ({str(error) or 'timed out'}); it is not known whether the command "
                "took effect: check the current state"
            ) from error
        if isinstance(applied.result, Reply):
            await self._waiter.until(applied.index, deadline)
            image = self._image()
            return Applied(applied.index, Outcome(applied.result, (), image, image))
        return applied

    async def barrier(self, deadline: float | None = None) -> int:
        """See `Consensus.barrier`. A barrier changes nothing, so it is retried even if its outcome is unknown."""
        deadline = _deadline(deadline)

        async def run_locally() -> int:
            async with asyncio.timeout_at(deadline):
                return await self._node.barrier()

        async def forward(leader: int) -> int:
            body, _ = await self._peers.call(leader, Method.BARRIER, _REQUEST_BODY, timeout=_time_left(deadline))
            return _check_index(_decode(body, 1)[0])

        try:
            index = await self._call_leader(
                run_locally, forward, deadline, (*_NOT_PROPOSED_ERRORS, *_UNKNOWN_OUTCOME_ERRORS)
            )
        except TimeoutError:
            raise NotAvailable("the controller did not respond in time; nothing was done") from None
        await self._waiter.until(index, deadline)
        return self.applied_index()

    async def query(self, method: Method, respond: Callable[[], bytes]) -> bytes:
        """Make a read-only call to the leader, or call `respond` if this broker leads. Raises `NotAvailable`."""
        deadline = _deadline(None)

        async def run_locally() -> bytes:
            return respond()

        async def forward(leader: int) -> bytes:
            return (await self._peers.call(leader, method, _REQUEST_BODY, timeout=LEADER_WAIT_SECONDS))[0]

        return await self._call_leader(
            run_locally, forward, deadline, (*_NOT_PROPOSED_ERRORS, *_UNKNOWN_OUTCOME_ERRORS)
        )

    async def _call_leader(
        self,
        run_locally: Callable[[], Awaitable[T]],
        forward: Callable[[int], Awaitable[T]],
        deadline: float,
        retriable_errors: tuple[type[FlyqError], ...],
    ) -> T:
        """Call `run_locally` if this node leads, or else `forward`. Retries look up the leader again."""
        loop = asyncio.get_running_loop()
        leader_deadline = min(deadline, loop.time() + LEADER_WAIT_SECONDS)
        backoff, reason = INITIAL_BACKOFF_SECONDS, "none has been elected"
        while True:
            leader = self._node.leader()
            if leader is None:
                leader = await self._wait_for_leader(leader_deadline)
            if leader is not None:
                try:
                    return await (run_locally() if leader == self.node_id else forward(leader))
                except _FAILED_NODE_ERRORS as error:
                    if leader == self.node_id:
                        raise BrokerShuttingDown(f"the broker is stopping: {error.message}") from None
                    reason = f"broker {leader}: {error.message}"
                except retriable_errors as error:
                    if isinstance(error, BrokerShuttingDown) and leader == self.node_id:
                        raise
                    reason = f"broker {leader}: {error.message}"
            if loop.time() + backoff >= leader_deadline:
                raise NotAvailable(
                    f"the cluster's metadata cannot be changed now: no controller is available ({reason}); nothing "
                    "was done"
                )
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)

    async def _wait_for_leader(self, until: float) -> int | None:
        try:
            async with asyncio.timeout_at(until):
                leader = await self._node.wait_for_leader()
        except TimeoutError:
            return None
        if leader is None:
            raise BrokerShuttingDown("the broker is stopping; nothing was done")
        return leader

    # -- calls from other brokers ---------------------------------------------------------------------------

    async def handle_propose(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle PROPOSE, which only the Raft leader accepts. Raises the errors of the node's `propose`."""
        _decode(body, 1)
        if len(payload) > MAX_COMMAND_BYTES:
            raise InvalidRequest(f"a command can have at most {MAX_COMMAND_BYTES} bytes, not {len(payload)}")
        try:
            applied = await self.propose_locally(bytes(payload))
        except asyncio.CancelledError:
            # The handler is cancelled when the peer network stops, but the command may still commit.
            raise OutcomeUnknown(
                "the broker stopped before the command was confirmed; check the current state"
            ) from None
        outcome = applied.result
        if not isinstance(outcome, Outcome):
            raise FlyqError(f"a metadata command returned an unexpected {type(outcome).__name__}")
        reply = outcome.reply
        return cbor.encode([applied.index, reply.payload, reply.code, reply.message, reply.details]), ()

    async def handle_barrier(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle BARRIER, which only the Raft leader accepts. Raises the errors of the node's `barrier`."""
        _decode(body, 1)
        return cbor.encode([await self._node.barrier()]), ()


class DeadlineConsensus:
    """`ClusterConsensus` with the deadline of one request."""

    def __init__(self, consensus: ClusterConsensus, deadline: float) -> None:
        self._consensus, self._deadline = consensus, deadline

    async def propose(self, command: bytes) -> Applied:
        return await self._consensus.propose(command, self._deadline)

    async def barrier(self) -> int:
        return await self._consensus.barrier(self._deadline)


_REQUEST_BODY = cbor.encode([VERSION])


def _deadline(deadline: float | None) -> float:
    return asyncio.get_running_loop().time() + DEADLINE_SECONDS if deadline is None else deadline


def _time_left(deadline: float) -> float:
    return max(0.001, deadline - asyncio.get_running_loop().time())


def _decode(body: bytes, size: int) -> list[Any]:
    """Decode an array of `size` items. Raises `MalformedCbor` or `InvalidRequest`."""
    fields = cbor.decode(body)
    if type(fields) is not list or len(fields) != size:
        raise InvalidRequest(f"a consensus request or response must be an array of {size} items")
    return fields


def _check_index(value: object) -> int:
    if type(value) is not int or not 0 <= value < 2**62:
        raise InvalidRequest(f"{str(value)[:40]} is not a valid index")
    return value


def _decode_proposed(body: bytes) -> Applied:
    """Decode a PROPOSE response. Raises `OutcomeUnknown` if it is malformed, as the command may have taken effect."""
    try:
        index, payload, code, message, details = _decode(body, 5)
        if type(payload) is not dict or type(code) is not int or type(message) is not str or type(details) is not dict:
            raise InvalidRequest("a proposal response must contain index, payload, code, message and details")
        return Applied(_check_index(index), Reply(payload, code, message, details))
    except (InvalidRequest, MalformedCbor) as error:
        raise OutcomeUnknown(f"malformed response: {error.message}") from error
