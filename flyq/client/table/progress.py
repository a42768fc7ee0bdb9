"""How much of a partition a table is known to reflect. No I/O.

A *gap* is an offset without a record. It may be a transaction's marker, or a record that compaction has removed. Such a
record was either replaced by a later one, or was a tombstone that has expired.
"""

from __future__ import annotations


class Progress:
    """Offsets in one partition, with `verified <= complete <= position`.

    Attributes:
        position: The next offset to apply.
        complete: The replacements of all gaps below this offset have been applied.
        verified: Moreover, no gap below this offset was a tombstone that the table needed.
    """

    def __init__(self, start: int) -> None:
        self.position = self.complete = self.verified = start
        self._gaps_below = self._replacements_below = start

    def advance(self, position: int, records: int, high_watermark: int) -> None:
        """Note that `records` were applied on the way to `position`."""
        if position - self.position > records:
            self._gaps_below, self._replacements_below = position, high_watermark
        self.position = position
        if position >= self._replacements_below:
            self.complete = position
        self.verify(self.verified)

    def verify(self, offset: int) -> None:
        """Note that the gaps below `offset`, an earlier value of `complete`, are harmless."""
        self.verified = self.complete if offset >= self._gaps_below else offset
