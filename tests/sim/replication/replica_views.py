"""Track the batches last seen in each broker's log (I3), and when each of its producers was last active (P4)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from flyq.model.errors import CorruptLog
from flyq.model.ids import PartitionId
from flyq.records.header import CONTROL, HEADER, PREFIX_SIZE
from flyq.replica.core.leader import Leader
from flyq.storage.log.log import Log
from tests.sim.replication.ledger import Batch, Ledger
from tests.sim.replication.producer_model import ProducerModel

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class ReplicaView:
    """A replica's log as the oracle last saw it."""

    def __init__(self) -> None:
        self.log: Log | None = None
        self.generation = -1
        self.start = self.end = 0
        self.flushed = 0
        self.by_base: dict[int, Batch] = {}
        self.previous: dict[int, Batch] = {}
        """The batches seen before the log was reread from its start."""
        self.producer_model: ProducerModel | None = None
        """The producer state derived from `by_base`."""
        self.reread_at = 0.0
        """When the log was last read from its start."""
        self.exact = True
        """False if the process died during an operation on this log."""
        self.power = False
        self.damaged = False
        self.leader_watermark: tuple[int, int] = (-1, 0)
        self.checked_leader: Leader | None = None
        """The leader role that was last checked."""
        self.flushed_seen = 0
        self.checked: tuple[Any, int] = (None, -1)


class ReplicaViews:
    """Reads new batches from the replicas' logs. Every method raises `AssertionError` naming the invariant."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.views: dict[tuple[int, PartitionId], ReplicaView] = {}
        self.views_by_node: defaultdict[int, dict[PartitionId, ReplicaView]] = defaultdict(dict)
        """The same views, indexed by node."""
        self.ledger = Ledger(world)
        self.sequences = 2**31
        """The number of sequence numbers, after which they wrap (P4)."""
        self.expiry = float("inf")
        """Seconds after which an idle producer expires (P4)."""
        self.evicts = False
        """Whether the producer limit is low enough to evict producers."""
        self.appended_at: dict[tuple[PartitionId, int], dict[int, list[tuple[int, float]]]] = {}
        """By partition, producer and node: the base offset and append time of each batch that was not lost since."""
        self.after_expiry: dict[tuple[PartitionId, int], set[int]] = {}
        """Base offsets of batches before which the producer may have expired on some node (P4)."""

    def view(self, node: int, partition: PartitionId) -> ReplicaView:
        found = self.views.get((node, partition))
        if found is None:
            found = self.views[node, partition] = self.views_by_node[node][partition] = ReplicaView()
        return found

    def forget(self, node: int, partition: PartitionId) -> None:
        """Make the next `observe` read the replica from its start."""
        fresh = ReplicaView()
        fresh.previous = self.view(node, partition).by_base
        self.views[node, partition] = self.views_by_node[node][partition] = fresh

    def observe(self, node: Node, partition: PartitionId) -> ReplicaView | None:
        """Update the view of one replica. Checks I3, and that the high watermark does not exceed the log end."""
        log = node.log(partition)
        if log is None:
            return None
        view = self.view(node.id, partition)
        end, generation = log.log_end_offset, log._state.generation
        reread = view.log is not log or view.generation != generation or end < view.end
        if reread:
            view.previous, view.by_base, view.producer_model = (
                view.by_base or view.previous,
                {},
                ProducerModel(self.sequences),
            )
            view.log, view.generation = log, generation
            view.end = view.start = log.log_start_offset
            view.flushed_seen, view.reread_at = 0, self.world.now
            view.damaged = False
        if end > view.end:
            self._read(node, partition, log, view, end)
        if reread and not view.damaged:
            self._drop_lost_appends(node.id, partition, view, log.log_start_offset)
        view.previous = {}
        view.start, view.flushed = log.log_start_offset, log.flushed_offset
        assert log.high_watermark <= end, f"I7: HW {log.high_watermark} > LEO {end} at {node.id} {partition}"
        assert log.log_start_offset <= log.high_watermark or log.log_start_offset <= end
        return view

    def _read(self, node: Node, partition: PartitionId, log: Log, view: ReplicaView, end: int) -> None:
        assert view.producer_model is not None
        newest = next(reversed(view.by_base.values())).epoch if view.by_base else -1
        while view.end < end:
            try:
                found = log.read(view.end, 1 << 20, end)
            except CorruptLog:
                view.damaged = True
                view.end = end
                return
            assert found is not None and len(found.data), "I3: a read below the log end returned nothing"
            for batch in split(found.data):
                assert batch.epoch >= newest, f"I3: epoch {batch.epoch} follows {newest} at {batch.base}"
                assert batch.base <= view.end, f"I3: a gap at {view.end}"
                newest = batch.epoch
                view.by_base[batch.base] = batch
                view.end = batch.end
                if batch.producer is not None:
                    view.producer_model.add(batch)
                    if view.previous.get(batch.base) != batch:
                        self._appended(node.id, partition, batch)

    def _appended(self, node: int, partition: PartitionId, batch: Batch) -> None:
        """Record when a producer was last active on a node (P4)."""
        assert batch.producer is not None
        number = batch.producer[0]
        times = self.last_append_times(partition, number)
        if self.world.now - times.get(node, min(times.values(), default=0.0)) >= self.expiry:
            self.after_expiry.setdefault((partition, number), set()).add(batch.base)
        self.appended_at.setdefault((partition, number), {}).setdefault(node, []).append((batch.base, self.world.now))

    def last_append_times(self, partition: PartitionId, number: int) -> dict[int, float]:
        """Return when each node appended the producer's newest remaining batch, or 0 if none remains (P4)."""
        nodes = self.appended_at.get((partition, number), {})
        return {node: batches[-1][1] if batches else 0.0 for node, batches in nodes.items()}

    def _drop_lost_appends(self, node: int, partition: PartitionId, view: ReplicaView, start: int) -> None:
        """Drop the append times of truncated or lost batches: a producer is idle since its newest remaining batch."""
        for (batch_partition, number), nodes in self.appended_at.items():
            batches = nodes.get(node) if batch_partition == partition else None
            while batches and batches[-1][0] >= start:
                remaining = view.by_base.get(batches[-1][0])
                if remaining is not None and remaining.producer is not None and remaining.producer[0] == number:
                    break
                batches.pop()

    def known_batches(self, partition: PartitionId) -> list[Batch]:
        """Return the batches of all replicas together, because a damaged replica's own batches cannot be read."""
        return list({b: None for (_, p), s in self.views.items() if p == partition for b in s.by_base.values()})


def split(data: Any) -> Iterable[Batch]:
    """The batches in `data`. A transaction marker has no sequence, so it counts as having no producer."""
    data, position = bytes(data), 0
    while position < len(data):
        fields = HEADER.unpack_from(data, position)
        base, length, epoch, _, _, attributes, delta, _, _, number, producer_epoch, first, _ = fields
        end = position + length + PREFIX_SIZE
        producer = (number, producer_epoch, first, delta) if number >= 0 and not attributes & CONTROL else None
        yield Batch(base, base + delta + 1, epoch, data[position:end], producer)
        position = end


def tail(by_base: dict[int, Batch]) -> list[int]:
    """Return the base offsets of the last few batches."""
    bases = []
    for base in reversed(by_base):
        bases.append(base)
        if len(bases) >= 24:
            break
    return bases
