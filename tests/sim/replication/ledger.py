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
    """A batch as stored on disk. `producer` is (id, epoch, first sequence, last_offset_delta), or None."""

    base: int
    end: int
    epoch: int
    data: bytes
    producer: tuple[int, int, int, int] | None = None


def log_files(node: Node, topic: str | None, partition: PartitionId) -> list[Any]:
    """Return a replica's simulated log files, newest first, even if the broker is down."""
    try:
        directory = node.fs._disk.root.live["data"].live[f"{topic}-{partition.partition}"]  # type: ignore[union-attr]
    except KeyError:
        return []
    return [file for name, file in reversed(list(directory.live.items())) if ".log" in name]  # type: ignore[union-attr]


class Ledger:
    """The batches that each (node, partition) has lost, and for each whether it had been durable."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._lost: dict[tuple[int, PartitionId], dict[Batch, bool]] = {}

    def holds(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        """Return whether the replica holds the batch now, byte for byte."""
        data = batch.data
        for file in log_files(node, self._world.topic_names.get(partition.topic_id), partition):
            if (file.durable if durably else file.live).rfind(data) >= 0:  # most lookups are for recent batches
                return True
        return False

    def lost(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        """Return whether the replica held the batch until a permitted loss."""
        was_durable = self._lost.get((node.id, partition), {}).get(batch)
        return was_durable is not None and (was_durable or not durably)

    def before(self, node: Node, partition: PartitionId, batches: Iterable[Batch]) -> list[tuple[Batch, bool]]:
        """Return those of `batches` that the replica holds, each with its durability. Call it before a fault."""
        files = log_files(node, self._world.topic_names.get(partition.topic_id), partition)
        found = []
        for batch in batches:
            durable = any(batch.data in file.durable for file in files)
            if durable or any(batch.data in file.live for file in files):
                found.append((batch, durable))
        return found

    def deleted(self, node: Node, partition: PartitionId, batches: Iterable[Batch]) -> None:
        """Record the loss of a log that is about to be deleted after a reassignment."""
        lost = self._lost.setdefault((node.id, partition), {})
        for batch, durable in self.before(node, partition, batches):
            lost[batch] = lost.get(batch, False) or durable

    def after(
        self, node: Node, partition: PartitionId, before: list[tuple[Batch, bool]], *, prefix: bool = False
    ) -> None:
        """Record the batches of `before` that a fault has removed.

        With `prefix`, all batches after a missing one are lost too, even if their bytes remain, because recovery
        truncates the log at the first missing batch.
        """
        files = log_files(node, self._world.topic_names.get(partition.topic_id), partition)
        lost = self._lost.setdefault((node.id, partition), {})
        truncated = False
        for batch, durable in before:
            if truncated or not any(batch.data in file.live for file in files):
                lost[batch] = lost.get(batch, False) or durable
                truncated = prefix
