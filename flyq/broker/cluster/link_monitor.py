"""Watch the links to other brokers: report problems (B7) and, on the controller, act on them (B8, B9)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from flyq.metadata.commands.commands import Command
from flyq.metadata.image.image import MetadataImage
from flyq.raft.node import ClusterNode
from flyq.replica.liveness.connectivity import Connectivity, LinkReport
from flyq.replica.liveness.controller_links import ControllerSuspicion, SlowBrokerRelief

_log = logging.getLogger("flyq.broker")


class LinkMonitor:
    """`Membership` calls `check` on each tick, before it checks the sessions.

    See `LinkQueries.tick` for `connectivity`.
    """

    def __init__(
        self,
        node: ClusterNode,
        connectivity: Callable[[bool, float], Connectivity],
        image: Callable[[], MetadataImage],
        propose: Callable[[Command], None],
    ) -> None:
        self.report = LinkReport()
        self._node, self._connectivity, self._image, self._propose = node, connectivity, image, propose
        self._suspicion = ControllerSuspicion(node.node_id)
        self._relief = SlowBrokerRelief()

    def check(self, now: float) -> Collection[int]:
        """Act on the state of the links, and return the brokers that must not be fenced now."""
        node, image = self._node, self._image()
        leader, successors = node.leader(), node.successors()
        links = self._connectivity(bool(successors), now)
        # Without a controller, dead brokers stay unfenced.
        self._update_report(links, () if leader is None else image.brokers.keys() - image.fenced, now)
        successor = self._suspicion.tick(image, links, leader, successors, now)
        if successor is not None:
            _log.warning(
                "broker %d takes over as the controller, because this broker's links to brokers %s are failing",
                successor,
                ", ".join(map(str, sorted(self._suspicion.spared))),
                extra={"fields": {"event": "controller_isolated"}},
            )
            node.begin_transfer(successor)
        if (resign := self._relief.tick(image, links, node.is_leader(), now)) is not None:
            _log.warning("moving leaderships off broker %d: its link is too slow to renew its lease", resign.broker_id)
            self._propose(resign)
        return links.delayed_by_load().union(self._suspicion.spared)

    def ignores(self, broker: int) -> bool:
        """Return whether the controller ignores this broker's heartbeats, because its link is too slow (B9)."""
        return broker == self._relief.ignored

    def _update_report(self, links: Connectivity, unfenced: Collection[int], now: float) -> None:
        before = self.report.problems
        self.report.update(links, unfenced, now)
        for problem, text in self.report.problems.items():
            if problem not in before:
                _log.warning("%s", text, extra={"fields": {"event": "link_problem", "peer": problem.broker}})
