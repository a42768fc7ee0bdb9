"""A simulated broker's pings on both ports, and the driver of the production rules that use them (B7 to B9)."""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import TYPE_CHECKING

from flyq.net.peer.round_trips import LinkState, RoundTrips
from flyq.net.peer.transport import RAFT as SETTINGS
from flyq.raft.machine_types import TransferRequest
from flyq.replica.liveness.connectivity import Connectivity, LinkReport
from flyq.replica.liveness.controller_links import ControllerSuspicion, SlowBrokerRelief
from tests.sim.replication.network import PORTS
from tests.sim.replication.node import DOWN

if TYPE_CHECKING:
    from tests.sim.replication.raft_broker import RaftBroker


class LinkMonitor:
    """The links of one process. Pings are delayed or cut, but draw no random numbers."""

    def __init__(self, broker: RaftBroker) -> None:
        self.report = LinkReport()
        self._broker, self._world = broker, broker.world
        self._suspicion, self.relief = ControllerSuspicion(broker.id), SlowBrokerRelief()
        peers = [peer for peer in self._world.settings.voters if peer != broker.id]
        self._round_trips = {(peer, port): RoundTrips(self._world.now) for peer in peers for port in PORTS}
        self._received_at = dict.fromkeys(self._round_trips, -inf)
        self._ping_at = 0.0

    def check(self) -> Collection[int]:
        """Like the production `LinkMonitor.check`."""
        broker, world, now = self._broker, self._world, self._world.now
        if now >= self._ping_at:
            self._ping_at = now + SETTINGS.heartbeat_interval / 2 - 0.001
            for (peer, port), round_trips in self._round_trips.items():
                self._send(world.nodes[peer].links, port, round_trips.ping(now), is_ping=True)
        links, image, leader = self._connectivity(), broker.image, broker.raft_leader()
        for caller, callee in world.refusing:
            if caller == broker.id and broker.sessions is not None and links.may_have_exited(callee):
                broker.sessions.refused(callee, now)
        self.report.update(links, () if leader is None else image.brokers.keys() - image.fenced, now)
        if (successor := self._suspicion.tick(image, links, leader, broker.successors(), now)) is not None:
            world.trace("controller suspects itself", broker.id, successor)
            broker.raft_event(TransferRequest(successor))
        if (resign := self.relief.tick(image, links, broker.leads_raft(), now)) is not None:
            world.propose(broker.id, resign)
        return self._suspicion.spared

    def _connectivity(self) -> Connectivity:
        now, states = self._world.now, {port: {} for port in PORTS}
        for (peer, port), received_at in self._received_at.items():
            connected = now - received_at < SETTINGS.dead_timeout
            states[port][peer] = self._round_trips[peer, port].state(received_at, now) if connected else LinkState()
        return Connectivity(**states)

    def _send(self, receiver: LinkMonitor, port: str, body: bytes, *, is_ping: bool) -> None:
        network = self._world.network
        delay = network.delay + network.port_delay(self._broker.id, receiver._broker.id, port)
        if delay < inf:
            self._world.after(delay, receiver._receive, self, port, body, is_ping)

    def _receive(self, sender: LinkMonitor, port: str, body: bytes, is_ping: bool) -> None:
        broker, now, link = self._broker, self._world.now, (sender._broker.id, port)
        if broker.state == DOWN or broker.links is not self:
            return
        if broker.paused_until > now:
            self._world.at(broker.paused_until, self._receive, sender, port, body, is_ping)
            return
        self._received_at[link] = now
        if is_ping:
            self._send(sender, port, self._round_trips[link].pong(body), is_ping=False)
        else:
            self._round_trips[link].record_pong(body, now)
