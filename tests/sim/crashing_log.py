"""A real `Log` on a simulated machine that crashes, and a model of what the log must contain when reopened."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from unittest.mock import patch

from flyq.model.errors import StorageFull
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from tests.sim.input_generator import InputGenerator
from tests.sim.log_checks import check_indexes, check_log, check_reads
from tests.sim.log_model import LogModel, Outcome
from tests.support.clock import ManualClock
from tests.support.storage.log_inspection import replicated_state
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/orders-0"
IDENTITY = PartitionIdentity("c1", 5, "orders", 0)


def take_snapshot(log: Log) -> None:
    """Prepare a checkpoint, however few batches the log has."""
    due = -len(log.producers) + 1
    with patch.multiple("flyq.storage.log.producer_state", SNAPSHOT_BATCHES=due, SNAPSHOT_BATCHES_WITHOUT_FLUSHES=due):
        log.prepare_checkpoint()


class CrashingLog:
    """A log on a failing machine, and its model.

    `outcomes` are the states that the operation in flight may leave. `failed_appends` may reappear after a power cut,
    as may `earlier_failed_appends`, from an earlier process. `recovery_points` are those that the broker may have
    stored. `trace` records the operations for the failure report.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fs = SimFileSystem(seed, cold_chance=self.rng.choice((0.0, 0.2, 0.9)))
        self.clock = ManualClock()
        self.generator = InputGenerator(self.rng, self.clock)
        self.trace: list[str] = []
        self.crashes = 0
        self.model = LogModel()
        self.epoch = 0
        self.strict = self.rng.random() < 0.6
        """If set, the run avoids faults that lose producer state: corrupt snapshots and truncation below the high
        watermark."""
        self.recovery_points: list[RecoveryPoint] = [RecoveryPoint()]
        self.outcomes: list[Outcome] = []
        self.failed_appends: list[Outcome] = []
        self.earlier_failed_appends: list[Outcome] = []
        self.config = self.generator.config()
        self.fs.make_dirs("/data")
        self.log = Log.create(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, cache=self.cache())

    def crash_and_recover(self, power: bool) -> None:
        """Crash the machine or the process and reopen the log. Recovery may crash again."""
        outcomes = [*self.outcomes, Outcome(self.model, self.model.flushed, self.model.end, "as it was")]
        cache_survived = True
        while True:
            self.crashes += 1
            self.trace.append("  power cut" if power else "  kill")
            if power:
                self.fs.crash()
                cache_survived = False
            else:
                self.fs.kill()
            self.fs.heal()
            if self.rng.random() < 0.3:
                self.fs.crash_at(self.rng.randint(1, 12))
            try:
                if self.rng.random() < 0.5:
                    self.fs.sync_all("/data")  # as the broker does before it opens its logs
                    if cache_survived:
                        self.forget_failed_appends()
                self.reopen([*outcomes, *self.reappearing_appends(outcomes, cache_survived)], cache_survived)
                return
            except SimulatedCrash as crash:
                self.trace.append(f"  {crash} while opening")
                power = self.rng.random() < 0.6

    def reappearing_appends(self, outcomes: Sequence[Outcome], cache_survived: bool) -> list[Outcome]:
        """Return the outcomes in which a failed append reappears after a power cut."""
        starts = set() if cache_survived else {outcome.log.start for outcome in outcomes}
        return [
            failed_append._replace(log=failed_append.log.started(start), min_end=self.model.flushed)
            for failed_append in (*self.failed_appends, *self.earlier_failed_appends)
            for start in sorted(starts)
        ]

    def forget_failed_appends(self) -> None:
        """Forget the failed appends: syncing the whole disk made their rollback durable."""
        self.failed_appends, self.earlier_failed_appends = [], []

    def reopen(self, outcomes: Sequence[Outcome], cache_survived: bool) -> None:
        """Open the log, identify the matching outcome, and check the log against it."""
        point = self.rng.choice((self.recovery_points[-1], self.rng.choice(self.recovery_points), RecoveryPoint()))
        log = Log.open(
            self.fs,
            DIRECTORY,
            IDENTITY,
            self.config,
            self.clock,
            recovery=point,
            cache=self.cache(),
            power_failed=not cache_survived,
        )
        self.fs.crash_at(None)
        assert not log.report.loss, f"B3: a crash was reported as corruption: {log.report}"
        start, end = log.log_start_offset, log.log_end_offset
        self.trace.append(f"  opened: {start} to {end}, {log.report}")
        fitting = [outcome for outcome in outcomes if outcome.admits(start, end, cache_survived)]
        assert fitting, f"I16: found {start} to {end}, allowed are {[(*o[1:], o.log.end) for o in outcomes]}"
        content = b"".join(bytes(piece) for piece in log.stream_from_offset(start))
        fitting = [outcome for outcome in fitting if outcome.log.content(end) == content] or fitting[:1]
        highest = max(self.model.high_watermark, *(outcome.log.high_watermark for outcome in fitting))
        assert start <= log.high_watermark <= highest, f"I7: high watermark {log.high_watermark}, it was {highest}"
        self.log = log
        truncated = [
            LogModel(
                tuple(batch for batch in model.batches if batch.end <= end),
                start,
                end,
                log.high_watermark,
                model.before,
                model.initial_producers,
            )
            for model in (outcome.log for outcome in fitting)
        ]
        self.earlier_failed_appends = [*self.earlier_failed_appends, *self.failed_appends] if cache_survived else []
        self.failed_appends = []
        self.recovery_points = [
            RecoveryPoint(),
            log.recovery_point,
        ]  # the broker writes its checkpoint before it serves
        self.model = self.matching_model(truncated)
        self.epoch = max(self.epoch, log.leader_epochs.latest)
        assert log.flushed_offset == end
        check_log(log, self.model)
        check_indexes(log, self.model)
        check_reads(log, self.model, self.rng, self.clock.wall_ms())

    def matching_model(self, models: Sequence[LogModel]) -> LogModel:
        """Return the first model whose producer state matches the log's (I13).

        Expired producers are ignored (P4). Unless the run is strict, state older than the first segment may be lost.
        """
        first = self.log.segments[0].base_offset
        allowed = [*models] if self.strict else [*models, *(model.without_snapshot_state(first) for model in models)]
        found = replicated_state(self.log.producers)
        for model in allowed:
            known = model.producers()
            if all(known.get(pid) == state for pid, state in found.items()) and all(
                pid in found or self.generator.idle_seconds(pid, state) >= 24 * 3600 for pid, state in known.items()
            ):
                return model
        raise AssertionError(f"I13: the log's producers are {found}, those of its batches {models[0].producers()}")

    def change(self, expected: LogModel, operation: Callable[[], object]) -> None:
        """Run an operation that changes the model. A full disk may stop it before or after it takes effect."""
        try:
            operation()
        except StorageFull as error:
            self.trace.append(f"  {error}")
            old = (self.log.log_start_offset, self.log.log_end_offset) == (self.model.start, self.model.end)
            self.model = self.model if old else expected
            self.model = self.model._replace(flushed=min(self.model.flushed, self.log.flushed_offset))
            self.model = self.model._replace(high_watermark=self.log.high_watermark)
        else:
            self.model = expected
        self.check_offsets()

    def tolerate_full(self, operation: Callable[[], object]) -> None:
        try:
            operation()
        except StorageFull as error:
            self.trace.append(f"  {error}")
        self.check_offsets()

    def check_offsets(self) -> None:
        found = (self.log.log_start_offset, self.log.log_end_offset, self.log.high_watermark)
        assert found == (self.model.start, self.model.end, self.model.high_watermark), (found, self.model)

    def cache(self) -> FileCache:
        return FileCache(self.rng.choice((2, 512)))
