"""Who really hears the leader: lease and fallback from the leader's own send times (RF10).

A follower echoes the send time of what it heard. Nobody that heard the leader within the minimum election timeout
votes for another (RF8), so a leader that a majority answered leads for `lease_ms` from the send time of what they
answered. Receipt times say nothing: a stalled leader finds a full socket.
"""

from __future__ import annotations

from flyq.raft.machine_state import Random
from flyq.raft.machine_types import MS, Boot, RaftConfig, Role
from flyq.raft.terms import Terms


class Lease(Terms):
    """See the module. `_answered[peer]`: send time of the newest message that the peer answered in this term."""

    def __init__(self, config: RaftConfig, boot: Boot, now: int, random: Random) -> None:
        super().__init__(config, boot, now, random)
        self._answered: dict[int, int] = {}
        self._leader_since = now
        self.judge_at = now  # before that nobody is judged: sockets are being drained (RF10)

    def start_lease(self) -> None:
        """The node leads from now on, and nobody has answered."""
        self._answered.clear()
        self._leader_since = self.now

    def note_answer(self, peer: int, sent_at: int, rejoin: bool) -> None:
        """A reply of this term echoes `sent_at`. A rejoining node's does not count (RF10)."""
        if not rejoin:
            sent_at = min(sent_at, self.now)
            self._answered[peer] = max(self._answered.get(peer, 0), sent_at)

    def forget_answer(self, peer: int) -> None:
        """The peer lives anew."""
        self._answered.pop(peer, None)

    def has_lease(self, now: int) -> bool:
        """Does this node lead, for certain, at `now`? To be asked at each read (RF10)."""
        if self.role is not Role.LEADER or self.handing_over:
            return False
        if not self.others:
            return True
        answered = self._majority_time(0)
        return answered >= self._leader_since and now - answered < self.config.lease_ms * MS

    def _majority_time(self, default: int) -> int:
        """The newest time that a majority, this node included, has answered to."""
        times = sorted((self._answered.get(node, default) for node in self.others), reverse=True)
        return times[self.majority - 2]

    def lost_majority(self) -> bool:
        """Has the leader gone without a majority's answers for too long?"""
        if not self.others or self.now < self.judge_at:
            return False
        newest = max(self._majority_time(0), self._leader_since)
        return self.now - newest >= self.config.fallback_ms * MS

    def on_stalled(self, late: int) -> None:
        """This process did not run: hear what waits before judging anybody (RF10)."""
        if self.others:
            self.judge_at = max(self.judge_at, self.now + self.config.stall_grace_ms * MS)
        self._writer_moved_at = self.now  # its completions wait too
