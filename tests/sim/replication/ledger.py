"""Track the batches that replicas held and later lost (I9).

A delayed acknowledgement may count a replica that has since lost the batch to a power cut, a flipped bit or a deletion.
Only such a recorded loss excuses a replica for lacking an acknowledged batch.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.model.ids import PartitionId

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class Batch(NamedTuple):
    """A batch as bytes on some disk. `producer`: (id, epoch, first sequence, last_offset_delta), or None."""

    base: int
    end: int
    epoch: int
    data: bytes
    producer: tuple[int, int, int, int] | None = None


def log_files(node: Node, topic: str | None, partition: PartitionId) -> list[Any]:
    """The files of a copy as its disk has them (`live`, `durable`), newest first, whether the broker is up or not."""
    try:
        directory = node.fs._disk.root.live["data"].live[f"{topic}-{partition.partition}"]  # type: ignore[union-attr]
    except KeyError:
        return []
    return [file for name, file in reversed(list(directory.live.items())) if ".log" in name]  # type: ignore[union-attr]


class Ledger:
    """By (node, partition): batches that were there and are gone; True = they had been on the disk."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._lost: dict[tuple[int, PartitionId], dict[Batch, bool]] = {}

    def holds(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        """Now, byte for byte."""
        data = batch.data
        for file in log_files(node, self._world.topic_names.get(partition.topic_id), partition):
            if (file.durable if durably else file.live).rfind(data) >= 0:  # most are asked for while they are new
                return True
        return False

    def lost(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        """Was it there, until something took it that may?"""
        was_durable = self._lost.get((node.id, partition), {}).get(batch)
        return was_durable is not None and (was_durable or not durably)

    def before(self, node: Node, partition: PartitionId, batches: Iterable[Batch]) -> list[tuple[Batch, bool]]:
        """Which of `batches` are there, and which of these durably: to be asked before a fault, for `after`."""
        files = log_files(node, self._world.topic_names.get(partition.topic_id), partition)
        found = []
        for batch in batches:
            durable = any(batch.data in file.durable for file in files)
            if durable or any(batch.data in file.live for file in files):
                found.append((batch, durable))
        return found

    def deleted(self, node: Node, partition: PartitionId, batches: Iterable[Batch]) -> None:
        """The log is about to be deleted after a reassignment."""
        lost = self._lost.setdefault((node.id, partition), {})
        for batch, durable in self.before(node, partition, batches):
            lost[batch] = lost.get(batch, False) or durable

    def after(
        self, node: Node, partition: PartitionId, before: list[tuple[Batch, bool]], *, prefix: bool = False
    ) -> None:
        """The fault is over: whatever is gone was taken by it. `prefix`: so was what lies behind it, though its bytes
        may be there, for recovery cuts the log where the first is gone."""
        files = log_files(node, self._world.topic_names.get(partition.topic_id), partition)
        lost = self._lost.setdefault((node.id, partition), {})
        cut = False
        for batch, durable in before:
            if cut or not any(batch.data in file.live for file in files):
                lost[batch] = lost.get(batch, False) or durable
                cut = prefix
