"""A broker's current and recent clients, in bounded memory. No I/O.

Connections with the same identity share an entry, so a program that reconnects for each record has only one.
"""

from __future__ import annotations

import math
from collections import Counter

from flyq.model.request import Peer
from flyq.net.admission import ConnectionLimit
from flyq.net.client_activity import KEPT_SECONDS, ClientActivity, Identity, SharedState, bounded_text
from flyq.net.connection_watch import ConnectionWatch

MAX_DEPARTED = 5_000
"""The limit on remembered clients without a connection. The connection limits bound the others."""
_MAX_LIBRARY_TEXT = 64
_CHECKED_PER_TICK = 100
_CHECK_INTERVAL_SECONDS = 30.0


class ClientTable:
    """Call `tick` about twice a second. All times are the event loop's."""

    def __init__(self, max_departed: int = MAX_DEPARTED, connection_limit: ConnectionLimit | None = None) -> None:
        self.shared = SharedState()
        self._max_departed = max_departed
        self._clients: dict[Identity, ClientActivity] = {}
        self.connection_watch = ConnectionWatch(self._clients.values(), connection_limit or ConnectionLimit())
        self._connected = 0
        self._unchecked: list[ClientActivity] = []
        self._check_due = 0.0

    def join(self, peer: Peer, protocol: str, now: float, previous: ClientActivity | None = None) -> ClientActivity:
        """Count a new connection. If its handshake has changed its identity, pass its `previous` entry."""
        self.shared.now = now
        identity = (
            peer.principal, peer.client_id, peer.remote.rpartition(":")[0].strip("[]"), protocol,
            bounded_text(peer.library, _MAX_LIBRARY_TEXT), bounded_text(peer.library_version, _MAX_LIBRARY_TEXT),
        )  # fmt: skip
        client = self._clients.get(identity)
        if client is None:
            client = self._clients[identity] = ClientActivity(identity, self.shared)
        self._connected += not client.connections
        client.joined_at = now
        client.connections += 1
        client.total_connections += 1
        if previous is not None:
            previous.total_connections -= 1
            if not previous.total_connections:
                previous.left_at = now
            self._release(previous)
        return client

    def leave(self, client: ClientActivity, now: float) -> None:
        """Count the end of a connection. Its unfinished requests may still use the entry."""
        client.left_at = self.shared.now = now
        self._release(client)

    def recent(self, now: float) -> list[ClientActivity]:
        """Return the clients that are connected, or were in the last `KEPT_SECONDS`."""
        self.shared.now, oldest = now, now - KEPT_SECONDS
        return [client for client in self._clients.values() if client.connections or client.left_at >= oldest]

    def tick(self, now: float) -> None:
        """Advance the time, and occasionally free what has expired."""
        self.shared.now = now
        self.connection_watch.tick(now)
        if self._unchecked or now >= self._check_due:
            self._check_due = now + _CHECK_INTERVAL_SECONDS
            self.free_expired(now)

    def free_expired(self, now: float) -> None:
        """Check the next few clients, so that a large table does not delay requests."""
        oldest = now - KEPT_SECONDS
        unchecked = self._unchecked = self._unchecked or list(self._clients.values())
        for client in unchecked[-_CHECKED_PER_TICK:]:
            if client.connections or client.left_at >= oldest:
                client.forget_topics(oldest)
            elif not client.is_forgotten:
                self._forget(client)
        del unchecked[-_CHECKED_PER_TICK:]

    def _release(self, client: ClientActivity) -> None:
        client.connections -= 1
        if client.connections:
            return
        self._connected -= 1
        if not (client.total_connections or client.writes or client.reads or client.error):
            self._forget(client)  # it was only a step of a handshake
        elif len(self._clients) - self._connected > self._max_departed:
            self._evict()

    def _evict(self) -> None:
        """Drop a tenth of the departed clients, from the largest groups of those that differ only in their client id.

        A program that invents an id for each connection thus displaces its own entries, the smallest and oldest first.
        """
        departed = [client for client in self._clients.values() if not client.connections]
        departed.sort(key=lambda client: (_total_bytes(client), client.left_at), reverse=True)
        seen: Counter[object] = Counter()

        def rank_in_group(client: ClientActivity) -> int:
            group = client.identity[0], client.identity[2:], frozenset(client.writes), frozenset(client.reads)
            seen[group] += 1
            return seen[group]

        for client in sorted(departed, key=rank_in_group)[self._max_departed * 9 // 10 :]:
            self._forget(client)
        self.shared.overflowed_until = self.shared.now + KEPT_SECONDS

    def _forget(self, client: ClientActivity) -> None:
        del self._clients[client.identity]
        client.is_forgotten = True
        client.forget_topics(math.inf)


def _total_bytes(client: ClientActivity) -> int:
    return sum([traffic.size for traffic in (*client.writes.values(), *client.reads.values())])
