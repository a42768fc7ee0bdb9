"""How a Raft node rejoins after losing its disk (RF18) or starting from an older copy of the disk (RF19).

A full member is a node that is not rejoining: it may vote, and its acknowledgements count. A peer that is itself
rejoining sets `rejoin` in its `TermReply`.
"""

from __future__ import annotations

from flyq.raft.core.elections import Election
from flyq.raft.core.peers import Peers
from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.machine_types import MS
from flyq.raft.messages import TermQuery, TermReply

FORCED_REJOIN_DELAY_MS = 30_000
"""After an operator has accepted data loss, a rejoin waits this long for all peers, then continues without them."""
FORCED_REJOIN_SKIPPED_TERMS = 1_000
"""Terms skipped by a forced rejoin: the node may have voted in terms that only the missing peers saw."""


class Rejoin:
    """The state of one rejoin. The node does not vote and its acknowledgements do not count until:

    1. every peer has reported its term, and those that are full members are a majority of the voters;
    2. the node has stored the highest of these terms with a vote for itself, as it may have voted in that term before;
    3. after that, a leader has reported its last index;
    4. the durable log matches the leader's up to that index;
    5. the node has then durably written the marker file, which makes it a full member.

    A `*_seq` value is the number of a write in the queue of `PersistentState`. The write is durable once `done_seq`
    has reached that number.
    """

    def __init__(
        self, state: PersistentState, peers: Peers, election: Election, nonce: int, now: int, *, loss_accepted: bool
    ) -> None:
        self._state, self._peers, self._election, self._nonce = state, peers, election, nonce
        self._force_at = now + FORCED_REJOIN_DELAY_MS * MS if loss_accepted else None
        self._query_at = now
        self._responses: dict[int, TermReply] = {}
        self._vote_seq: int | None = None
        self._target: tuple[int, int] | None = None  # the leader's term and last index
        self.marker_seq: int | None = None
        """The number of the write that stores the marker file and so completes the rejoin."""

    def deadline(self) -> int | None:
        """When `tick` is next due."""
        return self._query_at if self._vote_seq is None else None

    def tick(self, now: int) -> None:
        """Query the peers that have not responded as full members."""
        if self._force_at is not None and now >= self._force_at and self.marker_seq is None:
            self._force(now)
        if self._vote_seq is None and now >= self._query_at:
            self._query_at = now + self._state.config.rejoin_query_ms * MS
            for peer in self._peers.by_id:
                if peer not in self._responses or self._responses[peer].rejoin:
                    self._peers.send(peer, TermQuery(self._state.term, self._nonce))

    def on_term_reply(self, peer: int, response: TermReply, now: int) -> None:
        """Record a peer's term, and store a vote once enough peers have responded (steps 1 and 2)."""
        if self._vote_seq is None and response.nonce == self._nonce:
            self._responses[peer] = response
            members = sum(not reply.rejoin for reply in self._responses.values())
            if len(self._responses) == len(self._peers.by_id) and members >= self._peers.majority:
                self._store_vote(now)

    def on_peer_restarted(self, peer: int) -> None:
        """Discard the peer's response, because it may have lost its disk too."""
        self._responses.pop(peer, None)

    def _store_vote(self, now: int, skip_terms: int = 0) -> None:
        highest = max(response.term for response in self._responses.values()) + skip_terms
        self._election.set_term(max(self._state.term, highest), self._state.config.node_id, now)
        self._vote_seq = self._state.vote_seq

    def on_leader_message(self, last_index: int) -> None:
        """Record the leader's last index as the target (step 3). The target is replaced only in a later term."""
        stored = self._vote_seq is not None and self._vote_seq <= self._state.done_seq
        if stored and (self._target is None or self._target[0] != self._state.term):
            self._target = self._state.term, last_index

    def on_match(self, match: int) -> None:
        """Write the marker file once the durable log matches the leader's up to the target index (steps 4 and 5)."""
        if self._target is not None and self.marker_seq is None:
            term, index = self._target
            if term == self._state.term and match >= index:
                self.marker_seq = self._state.set_marker(True)

    def _force(self, now: int) -> None:
        """Continue without the missing peers, if the connected nodes are a majority that includes a full member.

        If there is no leader, this node's vote is needed to elect one, so it becomes a full member at once.
        """
        responses = [self._responses[peer] for peer in self._peers.connected() if peer in self._responses]
        if len(responses) + 1 < self._peers.majority or all(response.rejoin for response in responses):
            return
        if not self._election.has_recent_leader_contact(now):
            self._store_vote(now, FORCED_REJOIN_SKIPPED_TERMS)
            self.marker_seq = self._state.set_marker(True)
        elif self._vote_seq is None:
            self._store_vote(now)
