"""A simulated broker's pings on both ports, and the driver of the production rules that use them (B7 to B11)."""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import TYPE_CHECKING

from flyq.net.peer.round_trips import LinkState, RoundTrips
from flyq.net.peer.transport import RAFT as SETTINGS
from flyq.raft.machine_types import TransferRequest
from flyq.replica.liveness.connectivity import Connectivity, LinkReport
from flyq.replica.liveness.controller_links import ControllerSuspicion, SlowBrokerRelief
from flyq.replica.liveness.link_survey import LinkSurvey
from tests.sim.replication.network import PORTS, RAFT
from tests.sim.replication.node import DOWN

if TYPE_CHECKING:
    from tests.sim.replication.raft_broker import RaftBroker


class LinkMonitor:
    """The links of one process. Pings and control calls are delayed or cut, but draw no random numbers."""

    def __init__(self, broker: RaftBroker) -> None:
        self.report = LinkReport()
        self._broker, self._world = broker, broker.world
        self._suspicion, self.relief = ControllerSuspicion(broker.id), SlowBrokerRelief()
        peers = [peer for peer in self._world.settings.voters if peer != broker.id]
        self._round_trips = {(peer, port): RoundTrips(self._world.now) for peer in peers for port in PORTS}
        self._received_at = dict.fromkeys(self._round_trips, -inf)
        self._ping_at = 0.0
        self._survey = LinkSurvey()

    def check(self) -> Collection[int]:
        """Like the production `LinkMonitor.check`."""
        broker, world, now = self._broker, self._world, self._world.now
        if now >= self._ping_at:
            self._ping_at = now + SETTINGS.heartbeat_interval / 2 - 0.001
            for (peer, port), round_trips in self._round_trips.items():
                self._send(port, world.nodes[peer].links._on_ping, port, round_trips.ping(now))
        measured = self.connectivity()
        for peer in self._survey.due_queries(measured, bool(broker.successors()), now):
            self._send(RAFT, world.nodes[peer].links._on_query, now)
        links, image, leader = self._survey.update(measured, now), broker.image, broker.raft_leader()
        for caller, callee in world.refusing:
            if caller == broker.id and broker.sessions is not None and links.may_have_exited(callee):
                broker.sessions.refused(callee, now)
        self.report.update(links, () if leader is None else image.brokers.keys() - image.fenced, now)
        if (successor := self._suspicion.tick(image, links, leader, broker.successors(), now)) is not None:
            world.trace("controller suspects itself", broker.id, successor)
            broker.raft_event(TransferRequest(successor))
        if (resign := self.relief.tick(image, links, broker.leads_raft(), now)) is not None:
            world.propose(broker.id, resign)
        return links.delayed_by_load().union(self._suspicion.spared)

    def connectivity(self) -> Connectivity:
        network, now, states = self._world.network, self._world.now, {port: {} for port in PORTS}
        for peer, port in self._received_at:
            link = peer, self._broker.id, port
            if network.backlog(*link, now) and network.port_delay(*link) < inf:  # part of a frame has just arrived
                self._received_at[peer, port] = now
            received_at = self._received_at[peer, port]
            connected = now - received_at < SETTINGS.dead_timeout
            states[port][peer] = self._round_trips[peer, port].state(received_at, now) if connected else LinkState()
        return Connectivity(**states)

    def has_both_ports(self, peer: int) -> bool:
        return all(
            self._world.now - self._received_at.get((peer, port), -inf) < SETTINGS.dead_timeout for port in PORTS
        )

    def _send(self, port, handler, *args) -> None:
        """Call a method of another broker's monitor, with this one as its first argument."""
        network, receiver = self._world.network, handler.__self__
        link = self._broker.id, receiver._broker.id, port
        delay = network.delay + network.port_delay(*link) + network.backlog(*link, self._world.now)
        if delay < inf:
            self._world.after(delay, receiver._receive, self, port, handler, args)

    def _receive(self, sender, port, handler, args) -> None:
        broker, now = self._broker, self._world.now
        if broker.state == DOWN or broker.links is not self:
            return
        network, pair = self._world.network, (sender._broker.id, broker.id)
        if pair in network.rates and pair in network.cut:  # it was still queued at the sender
            return
        if broker.paused_until > now:
            self._world.at(broker.paused_until, self._receive, sender, port, handler, args)
            return
        self._received_at[sender._broker.id, port] = now
        handler(sender, *args)

    def _on_ping(self, sender, port, body) -> None:
        self._send(port, sender._on_pong, port, self._round_trips[sender._broker.id, port].pong(body))

    def _on_pong(self, sender, port, body) -> None:
        self._round_trips[sender._broker.id, port].record_pong(body, self._world.now)

    # -- the control channel ----------------------------------------------------------------------------------

    def repeat_heartbeat(self, controller, heartbeat) -> None:
        if self.connectivity().peer_port_delivers(controller):
            self._send(RAFT, self._world.nodes[controller].links._on_heartbeat, heartbeat)

    def _on_heartbeat(self, sender, heartbeat) -> None:
        broker, peer = self._broker, sender._broker.id
        if peer == self.relief.ignored or not self.connectivity().peer_port_delivers(peer):
            return
        sessions = broker.sessions if broker.leads_raft() else None
        if sessions is not None and sessions.record_heartbeat(peer, heartbeat, self._world.now):
            self._send(RAFT, sender._on_heartbeat_response, heartbeat.number)

    def _on_heartbeat_response(self, sender, number) -> None:
        self._broker.lease.acknowledged(number)

    def _on_query(self, sender, sent_at) -> None:
        view = self._survey.view(sender._broker.id, self.connectivity(), self._world.now)
        self._send(RAFT, sender._on_view, view, sent_at)

    def _on_view(self, sender, view, sent_at) -> None:
        peer, engine = sender._broker.id, self._broker.engine
        delivered_at = self._survey.record(peer, view, sent_at, self.connectivity(), self._world.now)
        if delivered_at is not None and engine is not None and peer in engine.shared.links:
            engine.shared.links[peer].record_full(delivered_at)
