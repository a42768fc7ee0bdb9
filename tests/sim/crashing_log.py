"""A real `Log` on a simulated machine that crashes, and a model of what the log must contain when reopened."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from flyq.model.errors import StorageFull
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from tests.sim.log_checks import check_indexes, check_log, check_reads
from tests.sim.log_model import LogModel, Outcome
from tests.sim.material import Material
from tests.support.clock import ManualClock
from tests.support.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/orders-0"
IDENTITY = PartitionIdentity("c1", 5, "orders", 0)


class CrashingLog:
    """A log on a failing machine, and its model. `outcomes`: what an operation under way may leave; `ghosts`: appends
    that failed and may still come back; `old_ghosts`: those of an earlier process; `points`: recovery points that the
    broker may have kept. `trace` tells the story of a failure."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fs = SimFileSystem(seed, cold_chance=self.rng.choice((0.0, 0.2, 0.9)))
        self.clock = ManualClock()
        self.material = Material(self.rng, self.clock)
        self.trace: list[str] = []
        self.crashes = 0
        self.model = LogModel()
        self.epoch = 0
        self.strict = self.rng.random() < 0.6
        """Nothing is done in this run that may cost the memory of producers: damage to their snapshots, a cut below the
        high watermark."""
        self.points: list[RecoveryPoint] = [RecoveryPoint()]
        self.outcomes: list[Outcome] = []
        self.ghosts: list[Outcome] = []
        self.old_ghosts: list[Outcome] = []
        self.config = self.material.config()
        self.fs.make_dirs("/data")
        self.log = Log.create(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, cache=self.cache())

    def die(self, power: bool) -> None:
        """The machine or the process stops; open again, perhaps with further crashes on the way."""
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
                        self.lay_ghosts()
                self.reopen([*outcomes, *self.possible_ghosts(outcomes, cache_survived)], cache_survived)
                return
            except SimulatedCrash as crash:
                self.trace.append(f"  {crash} while opening")
                power = self.rng.random() < 0.6

    def possible_ghosts(self, outcomes: Sequence[Outcome], cache_survived: bool) -> list[Outcome]:
        """Appends that failed, as they may come back in a power cut."""
        starts = set() if cache_survived else {outcome.log.start for outcome in outcomes}
        return [
            ghost._replace(log=ghost.log.started(start), least=self.model.flushed)
            for ghost in (*self.ghosts, *self.old_ghosts)
            for start in sorted(starts)
        ]

    def lay_ghosts(self) -> None:
        """The whole disk was synced, the cuts of failed appends too."""
        self.ghosts, self.old_ghosts = [], []

    def reopen(self, outcomes: Sequence[Outcome], cache_survived: bool) -> None:
        """Open, find out which outcome it is, and check everything against it."""
        point = self.rng.choice((self.points[-1], self.rng.choice(self.points), RecoveryPoint()))
        log = Log.open(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, recovery=point, cache=self.cache())
        self.fs.crash_at(None)
        start, end = log.log_start_offset, log.log_end_offset
        self.trace.append(f"  opened: {start} to {end}, {log.report}")
        fitting = [outcome for outcome in outcomes if outcome.admits(start, end, cache_survived)]
        assert fitting, f"I16: found {start} to {end}, allowed are {[(*o[1:], o.log.end) for o in outcomes]}"
        content = b"".join(bytes(piece) for piece in log.stream_from_offset(start))
        fitting = [outcome for outcome in fitting if outcome.log.content(end) == content] or fitting[:1]
        highest = max(self.model.high_watermark, *(outcome.log.high_watermark for outcome in fitting))
        assert start <= log.high_watermark <= highest, f"I7: high watermark {log.high_watermark}, it was {highest}"
        self.log = log
        cut = [
            LogModel(
                tuple(batch for batch in model.batches if batch.end <= end),
                start,
                end,
                log.high_watermark,
                model.before,
                model.told,
            )
            for model in (outcome.log for outcome in fitting)
        ]
        self.old_ghosts = [*self.old_ghosts, *self.ghosts] if cache_survived else []
        self.ghosts = []
        self.points = [RecoveryPoint(), log.recovery_point]  # the broker writes its checkpoint before it serves
        self.model = self.with_producers(cut)
        self.epoch = max(self.epoch, log.leader_epochs.latest)
        assert log.flushed_offset == end
        check_log(log, self.model)
        check_indexes(log, self.model)
        check_reads(log, self.model, self.rng, self.clock.wall_ms())

    def with_producers(self, models: Sequence[LogModel]) -> LogModel:
        """I13: the first model whose producers are those of the log. Of producers that expired on either side nothing
        is said (P4); what is older than the first segment may be lost in a run that is not strict."""
        first = self.log.segments[0].base_offset
        allowed = [*models] if self.strict else [*models, *(model.forgetful(first) for model in models)]
        found = self.log.producers.replicated_state()
        for model in allowed:
            known = model.producers()
            if all(known.get(pid) == state for pid, state in found.items()) and all(
                pid in found or self.material.unused(pid, state) >= 24 * 3600 for pid, state in known.items()
            ):
                return model
        raise AssertionError(f"I13: the log's producers are {found}, those of its batches {models[0].producers()}")

    def change(self, expected: LogModel, do: Callable[[], object]) -> None:
        """Do something that replaces the model; a full disk may stop it before it took effect or after."""
        try:
            do()
        except StorageFull as error:
            self.trace.append(f"  {error}")
            old = (self.log.log_start_offset, self.log.log_end_offset) == (self.model.start, self.model.end)
            self.model = self.model if old else expected
            self.model = self.model._replace(flushed=min(self.model.flushed, self.log.flushed_offset))
            self.model = self.model._replace(high_watermark=self.log.high_watermark)
        else:
            self.model = expected
        self.same_ends()

    def tolerate_full(self, do: Callable[[], object]) -> None:
        try:
            do()
        except StorageFull as error:
            self.trace.append(f"  {error}")
        self.same_ends()

    def same_ends(self) -> None:
        found = (self.log.log_start_offset, self.log.log_end_offset, self.log.high_watermark)
        assert found == (self.model.start, self.model.end, self.model.high_watermark), (found, self.model)

    def cache(self) -> FileCache:
        return FileCache(self.rng.choice((2, 512)))
