"""Seeded crash simulation of `LogManager`: partitions are created and removed while the machine crashes.

Checked after every start:
- every created partition exists, no removed one is served, and none is missing, damaged or from another cluster (B1);
- a log that lost data that counted as stored (flushed data under `group`, appended data under the other policies) is
  in the lossy set until that set is cleared (B3); a clean stop or a kill adds nothing to the set;
- incarnations increase (B1).
"""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

TOPICS = ("a", "b", "c")


class PartitionModel(msgspec.Struct):
    """The model of a partition. `created` is set once `LogManager.create` has returned."""

    topic: str
    policy: str
    created: bool = False
    end: int = 0
    flushed: int = 0

    @property
    def stored_end(self) -> int:
        """The end offset that the cluster counts as stored (L5)."""
        return self.flushed if self.policy == "group" else self.end

    @property
    def config(self) -> TopicConfig:
        return TopicConfig(flush_policy=self.policy, segment_bytes=4096)


class ManagerSim:
    """One run. `trace` records the operations for the failure report."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fs = SimFileSystem(seed)
        self.trace: list[str] = []
        self.crashes = 0
        self.owned: dict[PartitionId, PartitionModel] = {}
        self.lossy: set[PartitionId] = set()
        self.clearing = False
        self.next_id = 1
        self.incarnation = 0
        self.manager = self.new_manager()
        self.start(frozenset())

    def run(self, steps: int) -> None:
        operations: list[tuple[int, Callable[[], None]]] = [
            (6, self.create),
            (30, self.append),
            (10, self.sync),
            (3, self.remove),
            (3, self.change_policy),
            (2, self.checkpoint),
            (2, self.clear_lossy),
            (2, self.restart),
            (8, self.crash),
        ]
        weights = [weight for weight, _ in operations]
        for _ in range(steps):
            if self.rng.random() < 0.2:
                self.fs.crash_at(self.rng.randint(1, 25))
            operation = self.rng.choices(operations, weights)[0][1]
            self.trace.append(operation.__name__)
            try:
                operation()
            except SimulatedCrash as crash:
                self.trace.append(f"  {crash}")
                self.crash_and_recover(power=self.rng.random() < 0.6)
            self.fs.heal()

    # -- operations -----------------------------------------------------------------------------------------

    def create(self) -> None:
        """Add a partition to the metadata, then create its log."""
        free = [topic for topic in TOPICS if topic not in {owned.topic for owned in self.owned.values()}]
        if not free:
            return
        partition = PartitionId(self.next_id, 0)
        self.next_id += 1
        self.owned[partition] = PartitionModel(self.rng.choice(free), self.rng.choice(("group", "os", "interval")))
        self.create_log(partition)

    def create_log(self, partition: PartitionId) -> None:
        owned = self.owned[partition]
        self.trace.append(f"  {partition} {owned.topic} {owned.policy}")
        self.manager.create(PartitionIdentity("c1", partition.topic_id, owned.topic, 0), owned.config)
        owned.created = True
        if owned.policy != "group":
            self.manager.mark_unflushed([partition])

    def append(self) -> None:
        """Append to a few partitions. Those that are not flushed on append are already marked (B3)."""
        for partition in self.pick_partitions():
            owned, log = self.owned[partition], self.manager.logs[partition]
            data = build_batch([Message(bytes(self.rng.choice((10, 1000))), timestamp=1)], now_ms=1)
            log.begin_epoch(1)
            if not log.ready_to_append(len(data), 1):
                log.prepare_append(len(data), 1)
            log.append(data, list(iter_headers(data)), 1, 1)
            owned.end += 1
            owned.flushed = max(owned.flushed, log.flushed_offset)

    def sync(self) -> None:
        for partition in self.pick_partitions():
            log, owned = self.manager.logs[partition], self.owned[partition]
            log.mark_flushed(log.sync())
            owned.flushed = owned.end

    def remove(self) -> None:
        for partition in self.pick_partitions(1):
            del self.owned[partition]
            self.lossy.discard(partition)
            self.manager.remove(partition)

    def change_policy(self) -> None:
        for partition in self.pick_partitions(1):
            owned, log = self.owned[partition], self.manager.logs[partition]
            policy = self.rng.choice(("group", "os"))
            if policy == "group":
                log.mark_flushed(log.sync())
                owned.flushed = owned.end
                owned.policy = policy
                self.manager.unmark_unflushed([partition])
            else:
                self.manager.mark_unflushed([partition])
                owned.policy = policy

    def checkpoint(self) -> None:
        self.manager.checkpoint()

    def clear_lossy(self) -> None:
        """Clear the lossy set, as the broker does after reporting it to the cluster."""
        self.clearing = True
        self.manager.clear_lossy()
        self.lossy.clear()
        self.clearing = False

    def restart(self) -> None:
        self.manager.close_all(clean=True, threads=1)
        for owned in self.owned.values():
            owned.flushed = owned.end
        self.manager = self.new_manager()
        self.start(frozenset())
        assert self.manager.incarnation_tracker.was_clean

    def crash(self) -> None:
        self.crash_and_recover(power=self.rng.random() < 0.7)

    # -- crash and start --------------------------------------------------------------------------------------

    def crash_and_recover(self, power: bool) -> None:
        """Crash the machine or the process and restart it. Startup may crash again."""
        lost: frozenset[PartitionId] = frozenset()
        while True:
            self.crashes += 1
            self.trace.append("  power cut" if power else "  kill")
            self.fs.crash() if power else self.fs.kill()
            if power:
                lost = frozenset(self.owned)
            self.fs.heal()
            if self.rng.random() < 0.3:
                self.fs.crash_at(self.rng.randint(1, 40))
            self.manager = self.new_manager()
            try:
                self.start(lost)
                return
            except SimulatedCrash as crash:
                self.trace.append(f"  {crash} while starting")
                power = self.rng.random() < 0.6

    def start(self, may_be_lossy: frozenset[PartitionId]) -> None:
        """Start and check the manager.

        `may_be_lossy` has the partitions exposed to a power cut since the last start.
        """
        incarnation_tracker = self.manager.lock()
        assert incarnation_tracker.incarnation > self.incarnation
        assigned = {partition: (owned.topic, owned.config) for partition, owned in self.owned.items()}
        report = self.manager.open_logs(assigned, threads=1)
        assert not report.damaged and not report.set_aside, report
        assert not [partition for partition in report.missing if partition in self.owned], f"B1: {report.missing}"
        for identity in report.unassigned:
            assert identity.partition_id not in self.owned
            self.manager.remove(identity.partition_id)
        for partition in report.missing:
            self.manager.remove(partition)
        self.check_losses(may_be_lossy)
        self.fs.crash_at(None)
        self.incarnation = incarnation_tracker.incarnation
        for partition in report.not_created:
            assert not self.owned[partition].created, f"B1: {partition} was created and is gone"
            self.create_log(partition)
        marked = [p for p, owned in self.owned.items() if owned.policy != "group"]
        self.manager.mark_unflushed(marked)  # a crash may have come before the marker
        assert set(self.manager.owned) == set(self.owned) == set(self.manager.logs)

    def check_losses(self, may_be_lossy: frozenset[PartitionId]) -> None:
        lossy = self.manager.incarnation_tracker.lossy.partitions
        recovered_ends = {}
        for partition, log in self.manager.logs.items():
            owned, end = self.owned[partition], log.log_end_offset
            assert not log.report.loss, f"B3: a crash was reported as corruption: {log.report}"
            assert end <= owned.end + 1
            assert end >= owned.flushed, f"I16: {partition} ends at {end}, {owned.flushed} were flushed"
            if end < owned.stored_end:
                assert partition in lossy, f"B3: {partition} lost {end} to {owned.stored_end} but is not marked lossy"
            if partition not in may_be_lossy:
                assert end >= owned.end
            recovered_ends[partition] = end
        assert lossy <= self.owned.keys(), "the marker lists a removed partition"
        assert lossy <= self.lossy | may_be_lossy, f"B3: {lossy} lossy without a power cut"
        cleared = self.lossy & self.owned.keys() - lossy
        assert self.clearing or not cleared, f"B3: a second crash cleared the lossy marker: {cleared}"
        self.lossy, self.clearing = set(lossy), False
        for partition, end in recovered_ends.items():
            self.owned[partition].created = True
            self.owned[partition].end = self.owned[partition].flushed = end

    # -- helpers ----------------------------------------------------------------------------------------------

    def pick_partitions(self, limit: int = 3) -> list[PartitionId]:
        """Pick up to `limit` partitions."""
        return self.rng.sample(sorted(self.owned), min(len(self.owned), self.rng.randint(1, limit)))

    def new_manager(self) -> LogManager:
        return LogManager(self.fs, "/data", "c1", ManualClock(), FileCache(self.rng.choice((2, 512))))
