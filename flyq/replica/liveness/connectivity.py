"""What one broker's connections show about the other brokers, and which link problems it reports (B7)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Set
from typing import NamedTuple

from flyq.health import codes
from flyq.net.peer.round_trips import LinkState

FAILING_SECONDS = 0.9
"""A link that confirms no ping this recent cannot sustain a lease (L9, RF10). It shows before a session expires."""
DOWN_SECONDS = 3.0
"""A link that is silent for this long is down. If only one direction fails, the other end soon closes it (RF15)."""
REPORT_SECONDS = 5.0
"""How long a problem must last before it is reported. A dead broker is fenced, and a new one connected, by then."""

_DISCONNECTED = LinkState()
_PORT_NAMES = {"peer": "peer", "raft": "Raft"}


class Connectivity(NamedTuple):
    """The state of each link that this broker should have, by port and broker id."""

    peer: Mapping[int, LinkState] = {}
    raft: Mapping[int, LinkState] = {}
    full: Set[int] = frozenset()
    """The brokers whose peer link delivers data in both directions, but late (B11)."""
    reached_by: Mapping[int, Set[int]] = {}
    """The brokers that each recently queried broker reaches on both ports (B11)."""

    def links(self) -> Iterator[tuple[int, str, LinkState]]:
        """Yield the broker id, port name and state of each link."""
        for port, states in (("peer", self.peer), ("raft", self.raft)):
            for broker, state in states.items():
                yield broker, port, state

    def running(self) -> set[int]:
        """Return the brokers from which something has just arrived, on either port."""
        return {broker for broker, _, state in self.links() if state.silent < FAILING_SECONDS}

    def partly_reachable(self) -> set[int]:
        """Return the running brokers with a failing link. A dead or paused broker is silent on both ports instead."""
        return self.running() & {broker for broker, _, state in self.links() if state.ping_age >= FAILING_SECONDS}

    def reached(self) -> dict[int, float]:
        """Return the brokers without a failing link, each with the time since both ports were known to work."""
        return {
            broker: age
            for broker, state in self.peer.items()
            if (age := max(state.ping_age, self.raft.get(broker, _DISCONNECTED).ping_age)) < FAILING_SECONDS
        }

    def peer_port_delivers(self, broker: int) -> bool:
        """Return whether data is arriving on the peer port. Only then may heartbeats use the control channel (B10)."""
        return self.peer.get(broker, _DISCONNECTED).silent < FAILING_SECONDS

    def heartbeat_links(self) -> dict[int, LinkState]:
        """Return the link on which each broker's heartbeats get their first response."""
        return {**self.peer, **{broker: state for broker, state in self.raft.items() if broker in self.full}}

    def delayed_by_load(self) -> set[int]:
        """Return the brokers whose data arrives on a full link, while their Raft connection has stalled (B11).

        A full link drops packets of both connections. A lasting stall closes the connection (RF15), which ends this.
        """
        stalled = {broker for broker, state in self.raft.items() if state.connected and state.silent >= FAILING_SECONDS}
        return set(filter(self.peer_port_delivers, stalled & self.full))

    def may_have_exited(self, broker: int) -> bool:
        """Return whether a refusal on the peer port can mean that the broker has exited, and so holds no lease (B5)."""
        return not self.raft.get(broker, _DISCONNECTED).connected


class LinkProblem(NamedTuple):
    """A link that is down or slow. `code` is from `flyq.health.codes`."""

    code: str
    broker: int
    port: str


class LinkReport:
    """Tracks the link problems that have lasted long enough to be reported."""

    def __init__(self) -> None:
        self.problems: dict[LinkProblem, str] = {}
        """Each problem with its description."""
        self._since: dict[LinkProblem, float] = {}

    def update(self, connectivity: Connectivity, unfenced: Collection[int], now: float) -> None:
        """Update `problems`. A link is reported as down only if its broker is running or in `unfenced`."""
        alive, found = connectivity.running().union(unfenced), {}
        for broker, port, state in connectivity.links():
            if broker not in alive:
                continue
            if state.slow and state.silent < DOWN_SECONDS:
                code, text = codes.SLOW_LINK, f"is slow: round trips take at least {state.round_trip:.2f} s"
            elif state.silent >= DOWN_SECONDS:
                code, text = codes.LINK_DOWN, "is down, although that broker is running"
            else:
                continue
            found[LinkProblem(code, broker, port)] = f"the {_PORT_NAMES[port]} port link to broker {broker} {text}"
        self._since = {problem: self._since.get(problem, now) for problem in found}
        self.problems = {key: text for key, text in found.items() if now - self._since[key] >= REPORT_SECONDS}
