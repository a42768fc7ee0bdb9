"""Send heartbeats and, on the controller, fence silent brokers (B5) and elect preferred leaders (M8).

If the controller's own timer fires late, it first processes queued heartbeats and extends every session by the delay.
The controller responds only while it is certain that it leads Raft, because a response renews the sender's lease (L9).

A HEARTBEAT request has the body `[VERSION, heartbeat number, incarnation, applied Raft index]`, and its response is
`[heartbeat number]`. An incarnation identifies one run of a broker.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, Protocol

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import reporting_failures
from flyq.host.filesystem import Buffer
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import FlyqError, InvalidRequest, NotLeader
from flyq.replica.core.lease import LEASE_SECONDS, BrokerHeartbeat, Lease
from flyq.replica.liveness.preferred import SETTLED_SECONDS, PreferredLeaderElection
from flyq.replica.liveness.sessions import TICK_SECONDS, Sessions
from flyq.replica.peers.calls import Method

VERSION = 1
LATE_SECONDS = 0.2
"""A tick that is this late means that the process or its event loop was paused."""
GRACE_SECONDS = 0.2
"""After a late tick, the time allowed for processing queued heartbeats before sessions are checked."""


class Node(Protocol):
    """The part of the Raft node that `Membership` uses."""

    node_id: int

    def leader(self) -> int | None: ...

    def is_leader(self) -> bool: ...

    def applied_index(self) -> int: ...


class Membership:
    """Sends this broker's heartbeats, and tracks every broker's session while this node is the controller.

    `start` starts the timer; heartbeats are sent only after `start_heartbeats`. `propose` must submit a command to the
    local Raft node, without forwarding it or waiting for the result. `preferred_seconds` is how long a preferred
    replica must have been eligible before it is elected. `check_links` is called with the time on each tick, and
    returns the brokers that must not be fenced (B8). `more_routes` returns the routes to a controller on which each
    heartbeat is repeated (B10).
    """

    def __init__(
        self,
        node: Node,
        calls: Calls,
        clock: Clock,
        image: Callable[[], MetadataImage],
        propose: Callable[[Command], None],
        *,
        preferred_seconds: float = SETTLED_SECONDS,
        check_links: Callable[[float], Collection[int]] = lambda now: (),
        more_routes: Callable[[int], Sequence[Calls]] = lambda controller: (),
    ) -> None:
        self._broker_id = node.node_id
        self._node = node
        self._calls = calls
        self._clock = clock
        self._image = image
        self._propose = propose
        self._preferred_seconds = preferred_seconds
        self._check_links = check_links
        self._more_routes = more_routes
        self._lease: Lease | None = None
        self._sessions: Sessions | None = None
        self._preferred_election = PreferredLeaderElection()
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._grace_ends = 0.0
        self._heartbeat_tasks: set[asyncio.Task[None]] = set()
        self._lease_granted = asyncio.Event()
        self._stopped = False

    # -- lifecycle ------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._schedule_tick(self._clock.monotonic())

    def start_heartbeats(self, lease: Lease) -> None:
        """Start sending heartbeats for the incarnation of `lease`. Their responses renew the lease."""
        self._lease = lease
        self._lease_granted = asyncio.Event()
        self._send_heartbeat(self._clock.monotonic())

    async def wait_for_lease(self, timeout: float) -> None:
        """Wait until a heartbeat response has granted this incarnation its lease, or until the timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._lease_granted.wait()

    def stop_heartbeats(self) -> None:
        """Stop sending heartbeats, because this broker must not lead or coordinate."""
        self._lease = None

    async def stop(self) -> None:
        self._stopped = True
        self._lease = self._sessions = None
        if self._timer is not None:
            self._timer.cancel()
        for task in self._heartbeat_tasks:
            task.cancel()
        await asyncio.gather(*self._heartbeat_tasks, return_exceptions=True)

    def _schedule_tick(self, now: float) -> None:
        self._due = now + TICK_SECONDS
        self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        now = self._clock.monotonic()
        if now - self._due >= LATE_SECONDS:
            self._grace_ends = now + GRACE_SECONDS
        with reporting_failures("flyq-membership"):
            self._send_heartbeat(now)
            self._check_sessions(now)
        if not self._stopped:
            self._schedule_tick(now)

    # -- sending heartbeats ---------------------------------------------------------------------------------

    def _send_heartbeat(self, now: float) -> None:
        lease, leader = self._lease, self._node.leader()
        if lease is None or leader is None:
            return
        heartbeat = lease.next_heartbeat(now, self._node.applied_index())
        if heartbeat is None:
            return
        if leader == self._broker_id:
            if self._record_heartbeat(self._broker_id, heartbeat, now):
                self._renew_lease(lease, heartbeat)
            return
        for calls in (self._calls, *self._more_routes(leader)):
            task = asyncio.create_task(self._send_to_controller(calls, lease, leader, heartbeat), name="flyq-beat")
            self._heartbeat_tasks.add(task)
            task.add_done_callback(self._heartbeat_tasks.discard)

    async def _send_to_controller(self, calls: Calls, lease: Lease, leader: int, heartbeat: BrokerHeartbeat) -> None:
        body = cbor.encode([VERSION, *heartbeat])
        try:
            response, _ = await calls.call(leader, Method.HEARTBEAT, body, timeout=LEASE_SECONDS)
            fields: Any = cbor.decode(response)
        except FlyqError:
            return  # no retry: the next heartbeat looks up the leader again
        if fields == [heartbeat.number]:
            self._renew_lease(lease, heartbeat)

    def _renew_lease(self, lease: Lease, heartbeat: BrokerHeartbeat) -> None:
        lease.acknowledged(heartbeat.number)
        if lease is self._lease:
            self._lease_granted.set()

    # -- on the controller ----------------------------------------------------------------------------------

    def handle_heartbeat(
        self, peer: int, body: bytes, payload: memoryview
    ) -> Awaitable[tuple[bytes, Sequence[Buffer]]]:
        """Handle HEARTBEAT. Raises `NotLeader`, `MalformedCbor` or `InvalidRequest`."""
        heartbeat = decode_heartbeat(body)
        if not self._record_heartbeat(peer, heartbeat, self._clock.monotonic()):
            raise NotLeader("this broker is not the confirmed controller, or the sender's metadata is outdated")
        response: asyncio.Future[tuple[bytes, Sequence[Buffer]]] = asyncio.get_running_loop().create_future()
        response.set_result((cbor.encode([heartbeat.number]), ()))
        return response

    def peer_refused(self, peer: int) -> None:
        """Record that the peer's connection was reset and that its port refuses new ones (B5)."""
        if self._sessions is not None:
            self._sessions.refused(peer, self._clock.monotonic())

    def _record_heartbeat(self, broker: int, heartbeat: BrokerHeartbeat, now: float) -> bool:
        sessions = self._controller_sessions(now)
        return sessions is not None and sessions.record_heartbeat(broker, heartbeat, now)

    def _controller_sessions(self, now: float) -> Sessions | None:
        """Return the broker sessions, or None unless this node is certain that it leads Raft.

        The sessions are reset each time the node becomes the leader.
        """
        if self._stopped or not self._node.is_leader():
            self._sessions = None
        elif self._sessions is None:
            self._sessions = Sessions(self._broker_id, now)
            self._preferred_election = PreferredLeaderElection(settled_seconds=self._preferred_seconds)
        return self._sessions

    def _check_sessions(self, now: float) -> None:
        spared = self._check_links(now)
        sessions = self._controller_sessions(now)
        if sessions is None or now < self._grace_ends:
            return
        image = self._image()
        for command in sessions.tick(image, now, spared):
            self._propose(command)
        elections = self._preferred_election.tick(image, now)
        if elections is not None:
            self._propose(elections)


def decode_heartbeat(body: bytes) -> BrokerHeartbeat:
    """Decode the body of a HEARTBEAT request. Raises `MalformedCbor` or `InvalidRequest`."""
    fields: Any = cbor.decode(body)
    if type(fields) is not list or len(fields) != 4 or fields[0] != VERSION:
        raise InvalidRequest("a heartbeat must be an array of version 1, number, incarnation and applied index")
    for value in fields:
        if type(value) is not int or not 0 <= value < 2**62:
            raise InvalidRequest(f"invalid heartbeat field {str(value)[:40]}")
    return BrokerHeartbeat(*fields[1:])
