"""An ideal Raft: one sequence of commands, of which every broker applies a prefix (R7)."""

from __future__ import annotations

from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from tests.support.replica.metadata import empty_machine


class Consensus:
    """`committed[i]` is (command, outcome) of index i + 1."""

    def __init__(self) -> None:
        self.machine = empty_machine("sim")
        self.empty = self.machine.image
        self.committed: list[tuple[Command, Outcome]] = []

    @property
    def image(self) -> MetadataImage:
        return self.machine.image

    def commit(self, command: Command) -> Outcome:
        outcome = self.machine.apply(len(self.committed) + 1, encode_command(command))
        assert not outcome.reply.message.startswith("internal error"), f"R6: {outcome.reply.message}"
        self.committed.append((command, outcome))
        return outcome

    def image_at(self, index: int) -> MetadataImage:
        return self.committed[index - 1][1].after if index else self.empty
