"""Record values that start with a per-partition sequence number.

A reader can detect lost, duplicated and reordered records by tracking only the next expected number.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable, Sequence

_NUMBER = struct.Struct(">Q")


def numbered_values(first: int, suffixes: Sequence[bytes]) -> list[bytes]:
    """Return values that start with consecutive numbers, beginning at `first`."""
    pack = _NUMBER.pack
    return [pack(number) + suffix for number, suffix in enumerate(suffixes, first)]


class SequenceChecker:
    """Checks the sequence numbers that one consumer, or one whole group, receives."""

    def __init__(self, partitions: int) -> None:
        self.expected = [0] * partitions
        """The next sequence number of each partition."""
        self.skipped = 0
        self.duplicated = 0
        """Records below the expected number. A reordered record counts both here and in `skipped`."""
        self._progress = asyncio.Event()

    def check(self, partition: int, values: Iterable[bytes]) -> None:
        """Check the next records of a partition."""
        expected, unpack = self.expected[partition], _NUMBER.unpack_from
        for value in values:
            (number,) = unpack(value)
            if number == expected:
                expected += 1
            elif number > expected:
                self.skipped += number - expected
                expected = number + 1
            else:
                self.duplicated += 1
        self.expected[partition] = expected
        self._progress.set()

    @property
    def count(self) -> int:
        """The number of distinct records received."""
        return sum(self.expected) - self.skipped

    def lag(self, acknowledged: Sequence[int]) -> int:
        """Return the number of acknowledged records that have not been received yet."""
        return sum(max(0, a - n) for a, n in zip(acknowledged, self.expected, strict=True))

    async def wait_until(self, partition: int, number: int) -> None:
        """Wait until every record below `number` has been received or skipped."""
        while self.expected[partition] < number:
            self._progress.clear()
            await self._progress.wait()
