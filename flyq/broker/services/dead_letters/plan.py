"""The letters to settle in one partition, and the offset to commit after each step. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.model.dead_letters import Settled
from flyq.model.errors import InvalidRequest
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_OFFSET_METADATA


class PartitionPlan:
    """Call `add` for every record from `start` on, or `skip` for some ranges, in order.

    `stored` is the state that was committed before, and `index` the Raft index of the last commit.
    """

    def __init__(self, tp: TopicPartition, stored: Settled, start: int, index: int = 0) -> None:
        self.tp = tp
        self.stored = stored
        self.index = index
        self._start = self._end = start
        self._waiting = bytearray()
        """A bit for each offset from `_start`."""
        self._settled_end = start
        """The offset after the last settled letter. The bitmap ends there."""
        self._newest_ms = 0

    def add(self, offset: int, timestamp_ms: int) -> bool:
        """Return whether the record is waiting."""
        self._end, self._newest_ms = offset + 1, max(self._newest_ms, timestamp_ms)
        if not self.stored.is_waiting(offset, timestamp_ms):
            self._settled_end = offset + 1
            return False
        byte, bit = divmod(offset - self._start, 8)
        self._waiting += bytes(max(0, byte + 1 - len(self._waiting)))
        self._waiting[byte] |= 1 << bit
        return True

    def skip(self, start: int, end: int) -> None:
        """Keep the stored state of offsets that are not read. A transaction marker among them counts as waiting."""
        if start >= end:
            return
        mask = (1 << (end - start)) - 1
        settled = int.from_bytes(self.stored.bitmap, "little") >> (start - self.stored.offset) & mask
        waiting = int.from_bytes(self._waiting, "little") | (~settled & mask) << (start - self._start)
        self._waiting = bytearray(waiting.to_bytes((waiting.bit_length() + 7) // 8, "little"))
        self._end, self._newest_ms = end, max(self._newest_ms, self.stored.newest_ms)
        if settled:
            self._settled_end = start + settled.bit_length()

    def settle(self, offsets: Iterable[int], *, dry_run: bool = False) -> Settled:
        """Return the state that also settles `offsets`. Raises `InvalidRequest` if it is too large."""
        remaining, settled_end = self._waiting.copy(), self._settled_end
        for offset in offsets:
            byte, bit = divmod(offset - self._start, 8)
            remaining[byte] &= ~(1 << bit)
            settled_end = max(settled_end, offset + 1)
        waiting = int.from_bytes(remaining, "little")
        first = self._start + (waiting & -waiting).bit_length() - 1 if waiting else self._end
        length = max(0, settled_end - first)
        bits = ~(waiting >> (first - self._start)) & ((1 << length) - 1)
        state = Settled(first, bits.to_bytes((length + 7) // 8, "little"), self._newest_ms)
        if len(state.metadata()) > MAX_OFFSET_METADATA:
            raise InvalidRequest(
                f"{self.tp}: too many scattered letters would remain between the selected ones; select fewer, "
                "and replay or discard the other old letters before continuing"
            )
        if not dry_run:
            self._waiting, self._settled_end = remaining, settled_end
        return state
