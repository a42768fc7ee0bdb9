"""Track the batches last seen in each broker's log (I3), and when each of its producers was last active (P4)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from flyq.model.errors import CorruptLog
from flyq.model.ids import PartitionId
from flyq.records.header import HEADER, PREFIX_SIZE
from flyq.replica.core.leader import Leader
from flyq.storage.log.log import Log
from tests.sim.replication.folds import Fold
from tests.sim.replication.ledger import Batch, Ledger

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class Shadow:
    """One copy as it was last seen."""

    def __init__(self) -> None:
        self.log: Log | None = None
        self.generation = -1
        self.start = self.end = 0
        self.flushed = 0
        self.by_base: dict[int, Batch] = {}
        self.previous: dict[int, Batch] = {}
        """What it had before it is read from its beginning."""
        self.fold: Fold | None = None
        """Of the batches in `by_base`."""
        self.fresh_at = 0.0
        """When it was read from its beginning."""
        self.exact = True
        """False: the process died within an operation on this log."""
        self.power = False
        self.damaged = False
        self.leader_watermark: tuple[int, int] = (-1, 0)
        self.led: Leader | None = None
        """The role that was looked at last."""
        self.flushed_seen = 0
        self.checked: tuple[Any, int] = (None, -1)


class Copies:
    """Read from the logs themselves, as far as they are new. Every method raises `AssertionError` naming the
    invariant."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.shadows: dict[tuple[int, PartitionId], Shadow] = {}
        self.near: defaultdict[int, dict[PartitionId, Shadow]] = defaultdict(dict)
        """The same by node."""
        self.ledger = Ledger(world)
        self.sequences = 2**31
        """So many there are (P4)."""
        self.expiry = float("inf")
        """Seconds after which an idle producer is forgotten (P4)."""
        self.evicts = False
        """Whether the producer limit is low enough to evict producers."""
        self.appended_at: dict[tuple[PartitionId, int], dict[int, list[tuple[int, float]]]] = {}
        """The batches of a producer that each node has appended and not lost since: base offset and when."""
        self.rested: dict[tuple[PartitionId, int], set[int]] = {}
        """Batches before which some node may have forgotten the producer (P4)."""

    def shadow(self, node: int, partition: PartitionId) -> Shadow:
        found = self.shadows.get((node, partition))
        if found is None:
            found = self.shadows[node, partition] = self.near[node][partition] = Shadow()
        return found

    def forget(self, node: int, partition: PartitionId) -> None:
        """Read the copy from its beginning when it is looked at next."""
        fresh = Shadow()
        fresh.previous = self.shadow(node, partition).by_base
        self.shadows[node, partition] = self.near[node][partition] = fresh

    def look(self, node: Node, partition: PartitionId) -> Shadow | None:
        """Bring the shadow of one copy up to date. I3, HW <= LEO."""
        log = node.log(partition)
        if log is None:
            return None
        shadow = self.shadow(node.id, partition)
        end, generation = log.log_end_offset, log._state.generation
        again = shadow.log is not log or shadow.generation != generation or end < shadow.end
        if again:
            shadow.previous, shadow.by_base, shadow.fold = shadow.by_base or shadow.previous, {}, Fold(self.sequences)
            shadow.log, shadow.generation = log, generation
            shadow.end = shadow.start = log.log_start_offset
            shadow.flushed_seen, shadow.fresh_at = 0, self.world.now
            shadow.damaged = False
        if end > shadow.end:
            self._read(node, partition, log, shadow, end)
        if again and not shadow.damaged:
            self._lost(node.id, partition, shadow, log.log_start_offset)
        shadow.previous = {}
        shadow.start, shadow.flushed = log.log_start_offset, log.flushed_offset
        assert log.high_watermark <= end, f"I7: HW {log.high_watermark} > LEO {end} at {node.id} {partition}"
        assert log.log_start_offset <= log.high_watermark or log.log_start_offset <= end
        return shadow

    def _read(self, node: Node, partition: PartitionId, log: Log, shadow: Shadow, end: int) -> None:
        assert shadow.fold is not None
        newest = next(reversed(shadow.by_base.values())).epoch if shadow.by_base else -1
        while shadow.end < end:
            try:
                found = log.read(shadow.end, 1 << 20, end)
            except CorruptLog:
                shadow.damaged = True
                shadow.end = end
                return
            assert found is not None and len(found.data), "I3: a log gives nothing below its end"
            for batch in split(found.data):
                assert batch.epoch >= newest, f"I3: epoch {batch.epoch} behind {newest} at {batch.base}"
                assert batch.base <= shadow.end, f"I3: a gap at {shadow.end}"
                newest = batch.epoch
                shadow.by_base[batch.base] = batch
                shadow.end = batch.end
                if batch.producer is not None:
                    shadow.fold.add(batch)
                    if shadow.previous.get(batch.base) != batch:
                        self._appended(node.id, partition, batch)

    def _appended(self, node: int, partition: PartitionId, batch: Batch) -> None:
        """P4: when producers were last heard of."""
        assert batch.producer is not None
        number = batch.producer[0]
        times = self.heard(partition, number)
        if self.world.now - times.get(node, min(times.values(), default=0.0)) >= self.expiry:
            self.rested.setdefault((partition, number), set()).add(batch.base)
        self.appended_at.setdefault((partition, number), {}).setdefault(node, []).append((batch.base, self.world.now))

    def heard(self, partition: PartitionId, number: int) -> dict[int, float]:
        """P4: when each node appended the producer's newest batch of those that it still has; 0 = before all of them,
        nobody knows when."""
        nodes = self.appended_at.get((partition, number), {})
        return {node: batches[-1][1] if batches else 0.0 for node, batches in nodes.items()}

    def _lost(self, node: int, partition: PartitionId, shadow: Shadow, start: int) -> None:
        """A copy was cut, by a leader or by a power cut: a producer is idle since the newest batch that is left."""
        for (where, number), nodes in self.appended_at.items():
            batches = nodes.get(node) if where == partition else None
            while batches and batches[-1][0] >= start:
                left = shadow.by_base.get(batches[-1][0])
                if left is not None and left.producer is not None and left.producer[0] == number:
                    break
                batches.pop()

    def anywhere(self, partition: PartitionId) -> list[Batch]:
        """Batches that some copy has: of a damaged copy it cannot be read what it holds."""
        return list({b: None for (_, p), s in self.shadows.items() if p == partition for b in s.by_base.values()})


def split(data: Any) -> Iterable[Batch]:
    """The batches in `data`."""
    data, at = bytes(data), 0
    while at < len(data):
        base, length, epoch, _, _, _, delta, _, _, number, producer_epoch, first, _ = HEADER.unpack_from(data, at)
        end = at + length + PREFIX_SIZE
        producer = (number, producer_epoch, first, delta) if number >= 0 else None
        yield Batch(base, base + delta + 1, epoch, data[at:end], producer)
        at = end


def tail(by_base: dict[int, Batch]) -> list[int]:
    """The newest few places."""
    bases = []
    for base in reversed(by_base):
        bases.append(base)
        if len(bases) >= 24:
            break
    return bases
