"""The simulation's replicated state: a chain over all applied commands.

Two states are equal only if both nodes applied the same commands in the same order, each once.
"""

from __future__ import annotations

import zlib

from flyq.raft.journal_format import KIND_COMMAND, Entry


class Chain:
    """The state after entry `index`: the number of commands and their chained checksum."""

    def __init__(self) -> None:
        self.index = self.count = self.value = 0

    def apply(self, entry: Entry) -> None:
        assert entry.index == self.index + 1, f"entry {entry.index} applied after {self.index}"
        self.index = entry.index
        if entry.kind == KIND_COMMAND:
            self.count += 1
            self.value = zlib.crc32(entry.command, self.value)

    def snapshot(self) -> bytes:
        """Encode the state. The length varies with the index, so that snapshots split into uneven chunks."""
        head = b"%d %d %d " % (self.index, self.count, self.value)
        return head + b"." * (self.index * 7 % 120)

    @classmethod
    def restored(cls, body: bytes, index: int) -> Chain:
        chain = cls()
        chain.index, chain.count, chain.value = (int(part) for part in body.split()[:3])
        assert chain.index == index, f"a snapshot of {chain.index} was restored at index {index}"
        return chain
