"""Incremental backups during the faults, and the check that each holds exactly the transactions up to its cut (T12).

The export, the copy of a partition and the restore's filter are production code. Files are kept in memory.
"""

from __future__ import annotations

import types
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from flyq.backup.creating.partition_copy import FILE_BYTES, PartitionCopy
from flyq.backup.manifest import PartitionBackup
from flyq.backup.restoring.cut import PartitionCut
from flyq.broker.services.admin.export import read_for_cut
from flyq.model.errors import CorruptLog, FlyqError, LogTruncated, NotAvailable, UnknownTopic
from flyq.model.ids import PartitionId
from flyq.model.messages.backup import ExportedTopic, ExportRecordsRequest
from flyq.records.header import CONTROL, TRANSACTIONAL, parse_header
from flyq.records.message import StoredRecord
from flyq.replica.local_partition import LocalPartition
from flyq.storage.files.log_types import ReadResult
from tests.sim.replication.compacting import records_of
from tests.sim.replication.node import Node
from tests.sim.replication.replica_views import split
from tests.sim.transactions.attempts import Write, require
from tests.sim.transactions.processes import Process, advance

if TYPE_CHECKING:
    from tests.sim.transactions.world import TransactionWorld


class _LeaderPartition(LocalPartition):
    """The part of `Partition` that an export uses. Raises `NotLeader` unless the node believes that it leads."""

    def __init__(self, node: Node, partition: PartitionId) -> None:
        self._node, self.leader = node, node.engine.leader(partition)
        self._holder, self.leader_epoch = node.engine.replicas[partition].store, self.leader.leader_epoch

    def latest_offset(self, committed: bool) -> int:
        return self.leader.latest_offset(-1, self._node.now(), committed)

    def read(self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool) -> ReadResult:
        limit = self.leader.check_fetch(offset, leader_epoch, last_epoch, committed)
        return self.log.read(offset, max_bytes, limit) if offset < limit else ReadResult(b"", offset, offset)


class _Copy(PartitionCopy):
    """Its writes are complete when they are submitted."""

    async def _wait_for_write(self) -> None:
        return None

    async def _close_file(self) -> None:
        self._file = None

    def _abandon_file(self) -> None:
        self._file = None


class Backups:
    """Takes one backup after another. It is also the remote, the directory and the executor of their copies."""

    file_bytes = FILE_BYTES

    def __init__(self, world: TransactionWorld) -> None:
        self._world, self._rng = world, world.rng
        self._files: dict[str, bytearray] = {}
        self._copied: dict[PartitionId, PartitionBackup] = {}
        self._pause = self._rng.choice((0.002, 0.02, 0.1))
        self._schedule(0.1, self._run(), None)

    def _schedule(self, delay: float, process: Process, value: Any) -> None:
        self._world.after(delay, advance, process, value, self._schedule)

    def open_new(self, name: str) -> Any:
        return types.SimpleNamespace(append=self._files.setdefault(name, bytearray()).extend)

    def submit(self, write: Any, data: memoryview) -> None:
        write(data)

    @types.coroutine
    def call_leader(self, _: str, api: Any, request: ExportRecordsRequest) -> Process:
        """Retry until a broker answers. It may be a leader that has been replaced."""
        world, partition = self._world, PartitionId(request.topic_id, request.partition)
        while (state := world.consensus.image.partition(partition)) is not None and not world.quiet:
            node = world.nodes[self._rng.choice(state.replicas)]
            if node.engine is not None and node.paused_until <= world.now and node.log(partition) is not None:
                reply = None
                with world.attempt(node):
                    reply = yield from self._export(node, partition, request)
                if reply is not None:
                    yield self._pause * self._rng.random()
                    return reply.message, memoryview(b"".join(reply.payload))
            yield 0.004
        raise UnknownTopic

    def _export(self, node: Node, partition: PartitionId, request: ExportRecordsRequest) -> Process:
        try:
            served: Any = _LeaderPartition(node, partition)
            size = self._rng.choice((500, 4000, 1 << 20))
            return (yield from read_for_cut(served, served.leader.backup_cuts, request, size).__await__())
        except LogTruncated:
            raise
        except FlyqError as error:
            if not error.retriable and not isinstance(error, CorruptLog):
                raise
            return None

    def _run(self) -> Process:
        world = self._world
        while not world.quiet:
            cut, commands = world.consensus.image.index, len(world.consensus.committed)
            image_partitions = world.partitions()
            yield self._rng.choice((0.0, 0.0, 0.5))  # time for compaction and elections to overtake the cut
            partitions, lowest_cut = self._rng.sample(image_partitions, len(image_partitions)), 0
            try:
                for partition in partitions:
                    topic = ExportedTopic("topic", partition.topic_id, 0, 1, 1, {})
                    copy = _Copy(self, self, self, topic, partition.partition, cut)
                    self._copied[partition] = yield from copy.run(self._copied.get(partition), _ignore).__await__()
                    lowest_cut = max(lowest_cut, copy.lowest_cut)
            except (UnknownTopic, NotAvailable):
                partitions = []
            world.counts["backup" if partitions and lowest_cut <= cut else "backup repeated"] += 1
            for partition in partitions if lowest_cut <= cut else ():
                self._check(partition, cut, commands)
            yield self._rng.choice((0.01, 0.1, 0.4))

    def _restored(self, backup: PartitionBackup, cut: int) -> Iterator[StoredRecord]:
        data = b"".join(self._files[file.name] for file in backup.files)
        if backup.transactional:
            resolver = PartitionCut(cut)
            resolver.scan(data)
            data = resolver.resolve(data)
        for batch in split(data):
            require(not parse_header(batch.data).attributes & (TRANSACTIONAL | CONTROL), "a restored batch has flags")
            yield from (record for record in records_of(batch.data) if record.offset >= backup.start_offset)

    def _check(self, partition: PartitionId, cut: int, commands: int) -> None:
        """`commands` had been committed at the cut. `Attempts.check_offsets` covers the offsets at that index."""
        attempts, backup = self._world.attempts, self._copied[partition]
        found: Counter[bytes] = Counter()
        for record in self._restored(backup, cut):
            if (attempt := attempts.of(record)) is not None:
                where = f"offset {record.offset} of {partition}"
                require(
                    0 < attempt.committed_at <= commands, f"torn backup: the cut at {cut} has {where}, of {attempt}"
                )
                name = record.headers[1][1]
                found[name] += not self._world.compacts or record.key.startswith(name)
        if self._world.oracle.histories[partition].unchecked:
            return
        for attempt in attempts.all:
            if not 0 < attempt.committed_at <= commands or attempts.may_be_lost(attempt, partition):
                continue
            for write in attempt.writes:
                if write.partition == partition and write.offset >= backup.start_offset:
                    is_whole = found[write.name] == self._lasting_records(write)
                    require(is_whole, f"torn backup: the cut at {cut} lacks {write} of {attempt}")

    def _lasting_records(self, write: Write) -> int:
        """Return how many of a write's records compaction can never remove, because they have a unique key."""
        if not self._world.compacts:
            return write.count
        records = records_of(bytes(self._world.clients.encode_write(write)))
        return sum(record.key.startswith(write.name) and record.value is not None for record in records)


def _ignore(size: int) -> None:
    pass
