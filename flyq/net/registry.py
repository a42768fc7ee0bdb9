"""Track a broker's client connections: shared memory budgets, timeouts and shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

from flyq.model import limits
from flyq.model.errors import AuthenticationFailed, BrokerShuttingDown, FlyqError, NotAuthorized
from flyq.model.security import Session
from flyq.net.throttle import ClientQuota, Meter
from flyq.protocol.assembler import FrameAssembler
from flyq.protocol.budget import ByteBudget
from flyq.protocol.request import Handler, Peer, Stages

MEASURED_EACH = 17
"""Of so many requests of an API the stages of one are measured; of the first, too. No power of two: clients that take
turns would always show the same one."""


class ResponseBuffer(Protocol):
    """Whoever may have answers that it has not taken."""

    peer: Peer

    @property
    def unsent(self) -> int:
        """Bytes of answers that wait to be sent."""
        ...

    def check_deadlines(self, now: float) -> None:
        """Close it when its peer is too slow; `now` as the loop tells it."""
        ...

    def abort(self) -> None:
        """Close it at once."""
        ...


class TrackedConnection(ResponseBuffer, Protocol):
    """What the registry needs of a connection."""

    closed: asyncio.Future[None]
    """Done when the connection is over."""

    def shut_down(self) -> None:
        """Close it when what is under way is answered."""
        ...


class SessionPolicy(Protocol):
    """Who has to say who it is, and whose login is over; `flyq.security.authn.logins.Logins` is the real one."""

    def asks(self) -> bool:
        """Must everybody log in?"""
        ...

    def over(self, session: Session) -> str:
        """Why; empty = it is not."""
        ...

    def is_due(self, session: Session) -> bool:
        """Whether the session has expired although its password is still valid."""
        ...


class AnonymousSessionPolicy:
    """Of a broker that asks nobody."""

    def asks(self) -> bool:
        return False

    def over(self, session: Session) -> str:
        return ""

    def is_due(self, session: Session) -> bool:
        return False


class NamedApi(Protocol):
    """A native or Kafka API."""

    @property
    def name(self) -> str: ...


RequestObserver = Callable[[NamedApi, float, int, Stages | None], None]
"""Told of each finished request: api, seconds since it was received, error code (0 = none), its stages if measured."""


def _ignore(api: NamedApi, seconds: float, error: int, stages: Stages | None) -> None:
    """Nobody watches."""


class ConnectionRegistry:
    """All client connections of a broker."""

    def __init__(
        self, handler: Handler, *, observe: RequestObserver = _ignore, gate: SessionPolicy | None = None
    ) -> None:
        self.handler = handler
        self._gate = gate or AnonymousSessionPolicy()
        self.observe = observe
        self.budget = ByteBudget()
        self.meter: Meter | None = None
        """None = there are no quotas, and nothing is counted."""
        self.unsent = 0
        self.connections: set[TrackedConnection] = set()
        self.held: set[ResponseBuffer] = set()
        """Others whose peers do not take their answers now."""
        self.memory_waits = 0
        """Frames that had to wait for memory, and had it then."""
        self.waits = {"memory": 0.0}
        """Seconds that clients were kept waiting, by what they had used up: memory, or a quota."""
        self._unmeasured: dict[str, int] = {}
        self._sweeper: asyncio.TimerHandle | None = None
        self._closing = False
        self._http_writes: set[asyncio.Future[None]] = set()
        self._crowded_since: float | None = None

    def answer_allowance(self) -> int:
        """Bytes that one answer may have now: a share of what is left, so that peers who do not read their answers
        cannot fill the broker's memory. Never below 64 KiB."""
        return max(64 * limits.KIB, (limits.UNSENT_BYTE_BUDGET - self.unsent) // 3)

    def set_limits(self, assembler: FrameAssembler, peer: Peer, *, greeted: bool = True) -> None:
        """What one request of this peer may hold: a stranger gets little, where strangers have no business."""
        known = peer.session is not None or not self._gate.asks()
        assembler.max_metadata = limits.MAX_METADATA if known and greeted else limits.MAX_METADATA_UNAUTHENTICATED
        assembler.max_payload = limits.MAX_PAYLOAD if known else limits.MAX_METADATA_UNAUTHENTICATED

    def admit(self, assembler: FrameAssembler, peer: Peer) -> None:
        """It has greeted, or shown who it is. Raises `QuotaExceeded` when it has too many connections already."""
        self.set_limits(assembler, peer)
        if self.meter is not None:
            now = asyncio.get_running_loop().time()
            self.meter.check_connections(peer, lambda: [connection.peer for connection in self.connections], now)

    def payer(self, peer: Peer) -> ClientQuota:
        """Whose quotas count for what comes from there. Only while `meter` is set."""
        assert self.meter is not None
        return self.meter.payer(peer)

    def ended(self, peer: Peer, age: float) -> FlyqError | None:
        """Why a peer may not stay that has been here for `age` seconds, or None."""
        if peer.session is not None:
            why = self._gate.over(peer.session)
            revoked = why and not self._gate.is_due(peer.session)
            return AuthenticationFailed(f"{why}: log in again") if revoked else None
        if age > limits.HELLO_TIMEOUT_MS / 1000 and self._gate.asks():
            return NotAuthorized(
                "authentication required: pass --config client.toml, or set FLYQ_CLIENT__USER and FLYQ_CLIENT__PASSWORD"
            )
        return None

    def must_reauthenticate(self, peer: Peer) -> bool:
        """Whether the peer's session has expired although its password is still valid. `ended` does not report that."""
        return peer.session is not None and self._gate.is_due(peer.session)

    def stages_of(self, api: NamedApi, received: float) -> Stages | None:
        """What measures the stages of a request that begins now; None = not this one's. `received` is the stopwatch's
        time."""
        left = self._unmeasured.get(api.name, 0)
        if left:
            self._unmeasured[api.name] = left - 1
            return None
        self._unmeasured[api.name] = MEASURED_EACH - 1
        stages = Stages(received)
        stages.mark("queue")
        return stages

    def waited(self, seconds: float) -> None:
        """A frame has the memory that it waited for."""
        self.memory_waits += 1
        self.throttled("memory", seconds)

    def throttled(self, limit: str, seconds: float) -> None:
        """Somebody has used up what `limit` allows, and waits for that long."""
        self.waits[limit] = self.waits.get(limit, 0.0) + seconds

    def add(self, connection: TrackedConnection) -> None:
        self.connections.add(connection)
        self._begin_sweeping()

    def hold(self, holder: ResponseBuffer) -> None:
        """Look after it until it is taken out of `held`."""
        self.held.add(holder)
        self._begin_sweeping()

    def remove(self, connection: TrackedConnection) -> None:
        self.connections.discard(connection)

    @contextmanager
    def http_write(self) -> Iterator[None]:
        """Make `close` wait for a write that arrived over HTTP. Raises `BrokerShuttingDown` once it has begun."""
        if self._closing:
            raise BrokerShuttingDown("the broker is stopping; nothing was written")
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._http_writes.add(done)
        try:
            yield
        finally:
            self._http_writes.remove(done)
            done.set_result(None)

    async def close(self, timeout: float = 5.0) -> None:
        """Refuse new requests, let those under way finish within `timeout` seconds, close all."""
        self._closing = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        connections = list(self.connections)
        for connection in connections:
            connection.shut_down()
        if pending := [*self._http_writes, *(connection.closed for connection in connections)]:
            await asyncio.wait(pending, timeout=timeout)
        for connection in connections:
            connection.abort()

    @property
    def is_closing(self) -> bool:
        return self._closing

    def patience(self, now: float, holds_much: bool) -> float:
        """Seconds for which a frame that has begun may pause. Those who stall with much memory, one behind the other,
        keep others waiting for one stall timeout and a second each, not for a stall timeout each."""
        most = limits.STALL_TIMEOUT_MS / 1000
        if holds_much and self._crowded_since is not None and now - self._crowded_since >= most:
            return limits.CROWDED_STALL_MS / 1000
        return most

    def sweep(self, now: float) -> None:
        """Close who is too slow; `now` as the loop tells it."""
        if not self.budget.waiting:
            self._crowded_since = None
        elif self._crowded_since is None:
            self._crowded_since = now
        for holder in (*self.connections, *self.held):
            holder.check_deadlines(now)

    def _begin_sweeping(self) -> None:
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(1.0, self._sweep)

    def _sweep(self) -> None:
        """Once a second, so that no connection needs a timer of its own."""
        loop = asyncio.get_running_loop()
        self.sweep(loop.time())
        self._sweeper = loop.call_later(1.0, self._sweep) if self.connections or self.held else None
