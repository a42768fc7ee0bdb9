"""Record values that start with a per-partition sequence number.

A reader can detect lost, duplicated and reordered records by tracking only the next expected number.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable, Sequence

_NUMBER = struct.Struct(">Q")


def numbered(first: int, tails: Sequence[bytes]) -> list[bytes]:
    """Values with consecutive numbers from `first` on."""
    pack = _NUMBER.pack
    return [pack(number) + tail for number, tail in enumerate(tails, first)]


class Account:
    """What one reader, or the members of one group together, got of each partition."""

    def __init__(self, partitions: int) -> None:
        self.next = [0] * partitions
        """The number that is to come."""
        self.skipped = 0
        self.again = 0
        """Numbers that were already passed: twice, or out of order (and `skipped` then, too)."""
        self._moved = asyncio.Event()

    def take(self, partition: int, values: Iterable[bytes]) -> None:
        """The next records of a partition."""
        expected, number_of = self.next[partition], _NUMBER.unpack_from
        for value in values:
            (number,) = number_of(value)
            if number == expected:
                expected += 1
            elif number > expected:
                self.skipped += number - expected
                expected = number + 1
            else:
                self.again += 1
        self.next[partition] = expected
        self._moved.set()

    @property
    def count(self) -> int:
        """Different records that came."""
        return sum(self.next) - self.skipped

    def behind(self, acknowledged: Sequence[int]) -> int:
        """Records that are acknowledged and not read yet."""
        return sum(max(0, a - n) for a, n in zip(acknowledged, self.next, strict=True))

    async def reached(self, partition: int, number: int) -> None:
        """Until everything below `number` was read or skipped."""
        while self.next[partition] < number:
            self._moved.clear()
            await self._moved.wait()
