"""The follower's side of replication: responding to appends and receiving snapshots (RF1b, RF5, RF7, RF9).

`Library` wraps PySyncObj, a third-party Raft library. A comment that starts with "Defect" describes a fault of
PySyncObj that the code below the comment prevents.
"""

from __future__ import annotations

import msgspec
from fastcrc.crc32 import iscsi as crc32c

from flyq.raft.core.library import Library
from flyq.raft.core.peers import Peers
from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.machine_types import SnapshotData
from flyq.raft.messages import Append, AppendReply, SnapshotChunk, SnapshotReply
from flyq.raft.voter_set import decode_voters


class Follower:
    """Tracks how far this node's log matches the log of the current term's leader."""

    def __init__(self, state: PersistentState, peers: Peers, library: Library) -> None:
        self._state, self._peers, self._library = state, peers, library
        self._snapshot_id: tuple[int, int, int, int] | None = None
        self._snapshot_bytes = bytearray()
        self.leader_commit = 0
        """The highest commit index that a leader has announced. The local log may end before it."""
        self.start_term()

    def start_term(self) -> None:
        """Forget the previous leader. A partly received snapshot is kept: the next leader may send the same one."""
        self.term = self._state.term
        self.verified = 0
        """The last index known to match the leader's log. It may not be durable yet."""
        self._sent_at = 0  # when the leader sent its newest message, on the leader's clock

    def match(self) -> int:
        """The last index that matches the leader's log and is durable."""
        # Defect early-acknowledgement: a follower acknowledges entries before its fsync.
        return min(self.verified, self._state.durable)

    def acknowledge(self, leader: int, prev_index: int = 0) -> None:
        """Report to the leader how far the log matches, and how much of that is durable."""
        rejoin = not self._state.full_member  # this node lost its Raft state and is still catching up (RF18)
        response = AppendReply(self.term, True, prev_index, self.match(), self.verified, 0, self._sent_at, rejoin)
        self._peers.send(leader, response)

    def on_append(self, peer: int, request: Append) -> None:
        """Pass an append to PySyncObj and respond at once, without waiting for the disk."""
        state, generation = self._state, self._state.generation
        if request.term < self.term:
            self._reject(peer, request, 0, 0)
            return
        self._sent_at = max(self._sent_at, request.sent_at)
        self.leader_commit = max(self.leader_commit, request.commit)
        if state.undurable_bytes > state.config.max_undurable_bytes:
            request = msgspec.structs.replace(request, entries=())  # the disk is behind; the leader will resend
        matched = self._library.append(peer, request)
        if matched is not None:
            truncated = state.generation != generation
            self.verified = matched if truncated else max(self.verified, matched)
            self.acknowledge(peer, request.prev_index)
            return
        if state.installing is None:
            state.check_conflict(request.prev_index)
        hint = state.log.last_index
        if request.prev_index <= hint:  # skip the whole conflicting term
            hint = max(state.commit, state.log.first_of_term_at(request.prev_index) - 1)
        self._reject(peer, request, self.match(), hint)

    def _reject(self, peer: int, request: Append, match: int, hint: int) -> None:
        rejoin = not self._state.full_member
        response = AppendReply(
            self.term, False, request.prev_index, match, self.verified, hint, request.sent_at, rejoin
        )
        self._peers.send(peer, response)

    def on_snapshot_chunk(self, peer: int, chunk: SnapshotChunk) -> None:
        """Collect a snapshot chunk and respond with the number of bytes received so far.

        If the local log already covers the snapshot, the snapshot is acknowledged without being installed.
        """
        state, offset = self._state, 0
        if chunk.term == self.term:
            self._sent_at = max(self._sent_at, chunk.sent_at)
            if state.installing is not None:
                snapshot = state.installing.snapshot
                offset = chunk.size if (snapshot.index, snapshot.term) == (chunk.index, chunk.snapshot_term) else 0
            elif chunk.index <= state.commit or state.log.term_at(chunk.index) == chunk.snapshot_term:
                self._snapshot_bytes.clear()
                self.verified = max(self.verified, chunk.index)
                state.raise_commit(chunk.index)
                self.acknowledge(peer)
                return
            else:
                offset = self._collect(chunk)
        self._peers.send(
            peer, SnapshotReply(self.term, chunk.index, chunk.crc, offset, chunk.sent_at, not state.full_member)
        )

    def _collect(self, chunk: SnapshotChunk) -> int:
        received, snapshot_id = self._snapshot_bytes, (chunk.index, chunk.snapshot_term, chunk.size, chunk.crc)
        if snapshot_id != self._snapshot_id:
            self._snapshot_id = snapshot_id
            received.clear()
        if chunk.offset == len(received) and chunk.offset + len(chunk.data) <= chunk.size:
            received += chunk.data
        if len(received) < chunk.size:
            return len(received)
        body = bytes(received)
        received.clear()
        if crc32c(body) != chunk.crc:
            return 0
        voters = decode_voters(chunk.voters) if chunk.voters else ()
        self._state.install(SnapshotData(chunk.index, chunk.snapshot_term, body, voters))
        self.verified = max(self.verified, chunk.index)
        return chunk.size
