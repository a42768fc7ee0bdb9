"""An ideal Raft: one sequence of committed commands, of which every broker applies a prefix (R7). Proposals may be
lost, late, repeated, or committed without the proposer learning of it (R6)."""

from __future__ import annotations

from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from tests.support.replica.metadata import empty_machine

CLUSTER = "sim"


class Consensus:
    """`committed[i]` is the outcome of index i + 1. `leader` is the node that leads Raft, or None."""

    def __init__(self) -> None:
        self.machine = empty_machine(CLUSTER)
        self.empty = self.machine.image
        self.committed: list[Outcome] = []
        self.leader: int | None = None

    @property
    def image(self) -> MetadataImage:
        """The newest committed state."""
        return self.machine.image

    def commit(self, command: Command) -> Outcome:
        """Commit a command, which every broker will then apply."""
        outcome = self.machine.apply(len(self.committed) + 1, encode_command(command))
        assert not outcome.reply.message.startswith("internal error"), f"R6: {outcome.reply.message}"
        self.committed.append(outcome)
        return outcome

    def image_at(self, index: int) -> MetadataImage:
        """The state after `index` commands."""
        return self.committed[index - 1].after if index else self.empty
