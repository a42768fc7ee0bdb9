"""Guard the first election of a new node: one whose directory is as `cluster init` or `cluster grow` wrote it (RF22).

An operator may have replaced a lost disk with an unused copy of such a directory. The node then looks new, although it
may have voted and stored entries before the disk was lost.
"""

from __future__ import annotations

from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.machine_types import MS
from flyq.raft.messages import Append, Message, SnapshotChunk, VoteRequest


class FirstElectionGuard:
    """Restricts the voting and campaigning of a new node, until it first votes or begins to rejoin.

    To rejoin is to recover lost Raft state from the other nodes (RF18). Times are in microseconds.
    """

    def __init__(self, state: PersistentState) -> None:
        self._state = state
        self._pre_voted: dict[int, int] = {}  # by candidate, the last round in which this node granted a PreVote
        self._majority_since: int | None = None

    def missed_first_election(self, message: Message) -> bool:
        """Whether this node is new and the message shows that the cluster has already elected a leader."""
        if not self._state.is_new_node:
            return False
        if isinstance(message, VoteRequest):
            log = self._state.log
            return (message.last_term, message.last_index) > (log.last_term, log.last_index)
        return isinstance(message, (Append, SnapshotChunk))

    def may_vote(self, peer: int, request: VoteRequest) -> bool:
        """Whether the request may be granted. A new node votes only if it granted the candidate's preceding PreVote.

        Otherwise the election may have begun before this directory was installed, and the node may have voted in it.
        """
        return not self._state.is_new_node or request.pre_vote or self._pre_voted.get(peer) == request.round - 1

    def on_pre_vote_granted(self, peer: int, request: VoteRequest) -> None:
        """Allow a vote in the candidate's next round."""
        self._pre_voted[peer] = request.round

    def may_campaign(self, pre_votes: int, now: int) -> bool:
        """Whether a node with a majority of PreVotes may campaign.

        A new node first gives the other voters time to show that the cluster already exists.
        """
        config = self._state.config
        if not self._state.is_new_node or pre_votes == len(config.voters):
            return True
        if self._majority_since is None:
            self._majority_since = now
        return now - self._majority_since >= config.first_election_wait_ms * MS
