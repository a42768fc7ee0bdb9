"""Sending a snapshot to one follower, a chunk at a time (RF9)."""

from __future__ import annotations

from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.messages import SnapshotChunk, SnapshotReply
from flyq.raft.snapshot_body import checksum
from flyq.raft.voter_set import encode_voters


class SnapshotSender:
    """Sends the snapshot that was newest when the transfer began.

    The first chunk is empty and asks how many bytes the follower already has (its offset), so a transfer resumes after
    a lost connection or a change of leader.
    """

    def __init__(self, state: PersistentState) -> None:
        assert state.snapshot is not None and state.snapshot.index >= state.log.base_index
        self._state, self.snapshot = state, state.snapshot
        self._crc = checksum(self.snapshot.body)
        self._offset: int | None = None
        self._chunk_sent_at: int | None = None  # None: no chunk is in flight

    def next_chunk(self, now: int, heartbeat: bool) -> SnapshotChunk | None:
        """Return the chunk to send now, if any. While a chunk is in flight, heartbeats are empty chunks."""
        state, snapshot, offset, data = self._state, self.snapshot, self._offset or 0, b""
        if self._chunk_sent_at is None:
            self._chunk_sent_at = now
            if self._offset is not None:
                data = snapshot.body[offset : offset + state.config.chunk_bytes]
        elif not heartbeat:
            return None
        size, last, voters = len(snapshot.body), state.log.last_index, encode_voters(snapshot.voters)
        return SnapshotChunk(
            state.term, snapshot.index, snapshot.term, size, self._crc, offset, last, now, data, voters
        )

    def on_reply(self, response: SnapshotReply) -> None:
        """Continue from the follower's offset."""
        if (response.index, response.crc) == (self.snapshot.index, self._crc):
            size = len(self.snapshot.body)
            # Only the response to a later message shows that a chunk was lost. A timeout could mean a slow link.
            is_later = self._chunk_sent_at is not None and response.sent_at > self._chunk_sent_at
            if (is_later or response.offset != self._offset) and response.offset < size:
                self.resume()
            self._offset = min(response.offset, size)

    def resume(self) -> None:
        """Stop waiting for the chunk in flight."""
        self._chunk_sent_at = None
