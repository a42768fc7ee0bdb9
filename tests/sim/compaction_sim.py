"""Seeded crash simulation of compaction: the real `Log` on the lossy filesystem, checked against `compaction_model`.

Compaction passes run in steps, as in a broker. Between steps, records are appended, the high watermark and log start
advance, segments are rolled or deleted, the log is truncated or reset, and a pass may be abandoned. A power cut or kill
can occur at any step, including during a segment swap and during recovery from one.

Checked after every step and every start:
- every record present is the one written at that offset (I14), and offsets are covered without gaps (I3);
- each key's newest record is present (a tombstone until it expires), and no older record remains without it (S8);
- records after the compacted range are untouched, and the high watermark covers that range (S4);
- the tombstone horizon durably covers all removed tombstones;
- producer state is recovered, with and without snapshots (P2, I13);
- indexes and reads agree.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import StorageFailed, StorageFull
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import BatchHeader, iter_headers, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PreparedSwap
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from flyq.storage.producers.snapshot import ProducerRows
from flyq.storage.segment.index_format import OFFSET_ENTRY
from flyq.storage.segment.sealed_index import IndexDamaged
from tests.sim.compaction_model import (
    CompactedModel,
    LogContents,
    WrittenBatch,
    compaction_problem,
    contiguity_problem,
    decode_batches,
    duplicate_key_problem,
    producer_recovery_problem,
)
from tests.sim.compaction_pacing import pacing_each_batch
from tests.sim.crashing_log import take_snapshot
from tests.support.clock import ManualClock
from tests.support.storage.log_inspection import marks_are_ordered, replicated_state
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/t-0"
FOLLOWER_DIRECTORY = "/copy/t-0"
IDENTITY = PartitionIdentity("c1", 5, "t", 0)
RETENTION_MS = 5_000


class Candidate(NamedTuple):
    """A state that a crash may leave: `model`, truncated at any batch end from `min_end` on."""

    model: CompactedModel
    min_end: int


def split(chunk: Buffer) -> list[tuple[BatchHeader, memoryview]]:
    """Return the header and bytes of each batch in a chunk."""
    view = memoryview(chunk)
    return [(header, view[position : position + header.size]) for position, header in iter_headers(view)]


class CompactionSim:
    """One run. `trace` records the operations for the failure report."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fs = SimFileSystem(seed, cold_chance=self.rng.choice((0.0, 0.2)))
        self.clock = ManualClock()
        self.trace: list[str] = []
        self.crashes = self.swaps = self.passes = self.removed = 0
        self.epoch = 1
        self.model = CompactedModel()
        self.candidates: list[Candidate] = []
        self.cleaned_at: dict[int, int] = {}
        """When each tombstone was first covered by a completed pass, by offset."""
        self.last_seen: dict[int, float] = {}
        self.appended_at: dict[int, float] = {}
        """When each batch was appended, by base offset."""
        self.number = 0
        self.active_pass: tuple[CompactionPass, Iterator[PreparedSwap]] | None = None
        self.config = self.random_config()
        self.min_retention_ms = self.config.delete_retention_ms
        """The lowest `delete.retention.ms` configured so far."""
        self.fs.make_dirs("/data")
        self.fs.make_dirs("/copy")
        self.log = Log.create(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, cache=self.cache())

    def random_config(self) -> TopicConfig:
        return TopicConfig(
            segment_bytes=self.rng.choice((4096, 4096, 8192, 20_000)),
            segment_ms=10**12,
            cleanup_policy=self.rng.choice(("compact", "compact,delete")),
            delete_retention_ms=self.rng.choice((0, RETENTION_MS, RETENTION_MS)),
            min_cleanable_dirty_ratio=self.rng.choice((0.0, 0.3)),
            file_delete_delay_ms=self.rng.choice((0, 60_000)),
            index_interval_bytes=self.rng.choice((64, 512, 4096)),
        )

    def cache(self) -> FileCache:
        return FileCache(self.rng.choice((2, 512)))

    def operations(self) -> list[tuple[int, Callable[[], None]]]:
        """Return the operations with their weights."""
        return [
            (24, self.append),
            (8, self.sync),
            (5, self.roll),
            (10, self.raise_high_watermark),
            (22, self.compact),
            (2, self.compact_on_a_full_disk),
            (2, self.compact_on_a_failing_disk),
            (3, self.move_start),
            (2, self.delete_segments),
            (2, self.purge),
            (2, self.truncate),
            (1, self.reset),
            (2, self.new_epoch),
            (6, self.pass_time),
            (2, self.checkpoint),
            (2, self.reindex),
            (2, self.restart),
            (2, self.damage_derived),
            (2, self.replicate_to_follower),
            (6, self.crash),
        ]

    def run(self, steps: int) -> None:
        operations = self.operations()
        weights = [weight for weight, _ in operations]
        for _ in range(steps):
            if self.rng.random() < 0.12:
                self.fs.crash_at(self.rng.randint(1, 30))
            self.step(self.rng.choices(operations, weights)[0][1])
        self.fs.crash_at(None)
        self.crash()

    @pacing_each_batch()
    def step(self, operation: Callable[[], None]) -> None:
        self.candidates = []
        self.trace.append(operation.__name__)
        try:
            operation()
        except SimulatedCrash as crash:
            self.trace.append(f"  {crash}")
            self.crash_and_recover(power=self.rng.random() < 0.6)
        except StorageFailed as error:
            self.trace.append(f"  {error}")
            self.crash_and_recover(power=True)
        self.fs.heal()
        self.check(self.model)

    # -- the log --------------------------------------------------------------------------------------------

    def append(self) -> None:
        log, rng = self.log, self.rng
        if log.leader_epochs.latest < self.epoch:
            log.begin_epoch(self.epoch)
        for _ in range(rng.choice((1, 2, 6, 12))):
            records, producer = self.random_records(self.model.end), self.random_producer()
            data = encode_batch(
                [record.timestamp for record in records],
                [record.key for record in records],
                [record.value for record in records],
                [record.headers for record in records] if rng.random() < 0.2 else None,
                codec=rng.choice((0, 0, 1, 2, 3, 4)),
                producer=producer,
            )
            header = parse_header(data)
            expected = WrittenBatch(self.model.end, self.epoch, tuple(self.as_stored(data, header)), producer)
            self.write(data, expected)

    def write(self, data: bytearray, expected: WrittenBatch) -> None:
        log, extended = self.log, self.model._replace(batches=(*self.model.batches, expected))
        self.candidates = [Candidate(extended, self.model.end)]
        self.appended_at[expected.base] = self.clock.monotonic()
        now = self.clock.wall_ms()
        if not log.ready_to_append(len(data), now):
            log.prepare_append(len(data), now)
            self.flushed(log.flushed_offset)
            extended = extended._replace(flushed=self.model.flushed)
        log.append(data, [(0, parse_header(data))], self.epoch, now)
        self.model = extended

    def as_stored(self, data: bytearray, header: BatchHeader) -> list[StoredRecord]:
        placed = header._replace(base_offset=self.model.end)
        return [*decode_batches([(placed, memoryview(data))]).records.values()]

    def random_records(self, offset: int) -> list[StoredRecord]:
        rng, now, records = self.rng, self.clock.wall_ms(), []
        keyless = rng.random() < 0.05
        for delta in range(rng.choice((1, 1, 2, 5, 12))):
            self.number += 1
            name = rng.choice((b"%d", b"a longer key, number %d")) % rng.randrange(rng.choice((3, 12)))
            key = None if keyless and rng.random() < 0.6 else name
            value = None if rng.random() < 0.2 else b"%d" % self.number + rng.randbytes(rng.choice((0, 20, 300)))
            headers = (("h", b"1"),) if rng.random() < 0.3 else ()
            records.append(StoredRecord(offset + delta, now + rng.choice((0, 0, 5, -9000)), key, value, headers))
        return records

    def random_producer(self) -> tuple[int, int, int]:
        rng, now = self.rng, self.clock.monotonic()
        if rng.random() < 0.4:
            return (-1, -1, -1)
        known = self.model.producers()
        pid = rng.randrange(4) if rng.random() < 0.9 else rng.randrange(10**6)
        if now - self.last_seen.get(pid, now) > 20 * 3600:
            return (-1, -1, -1)
        self.last_seen[pid] = now
        if pid not in known:
            return pid, 0, rng.choice((0, 2**31 - 9))
        epoch, window = known[pid]
        return (pid, epoch + 1, 0) if rng.random() < 0.05 else (pid, epoch, (window[-1][1] + 1) % 2**31)

    def flushed(self, end: int) -> None:
        self.model = self.model._replace(flushed=max(self.model.flushed, min(end, self.model.end)))

    def sync(self) -> None:
        self.log.mark_flushed(self.log.sync())
        self.flushed(self.log.flushed_offset)

    def roll(self) -> None:
        self.log.roll()
        self.flushed(self.log.flushed_offset)

    def raise_high_watermark(self) -> None:
        ends = [self.model.start, *(b.end for b in self.model.batches if b.end >= self.model.high_watermark)]
        value = self.rng.choice((self.model.end, max(self.model.high_watermark, self.rng.choice(ends))))
        self.log.high_watermark = value
        self.model = self.model._replace(high_watermark=max(value, self.model.high_watermark))

    def new_epoch(self) -> None:
        self.epoch += self.rng.randint(1, 2)

    def pass_time(self) -> None:
        self.clock.advance(self.rng.choice((0.5, 3, 3, 10, 40_000)))
        if self.rng.random() < 0.5:
            self.log.expire_producers()

    def checkpoint(self) -> None:
        take_snapshot(self.log)
        self.log.checkpoint()

    def purge(self) -> None:
        self.log.purge_deleted(self.clock.wall_ms())

    def reindex(self) -> None:
        if self.rng.random() < 0.5:
            self.config = self.random_config()
            self.min_retention_ms = min(self.min_retention_ms, self.config.delete_retention_ms)
            self.log.apply_config(self.config)
        self.log.reindex_step(2)

    def move_start(self) -> None:
        high = self.model.high_watermark
        offset = self.rng.randint(self.model.start, max(self.model.start, high))
        moved = self.model._replace(start=max(self.model.start, offset))
        self.candidates = [Candidate(moved, self.model.flushed)]
        self.log.advance_log_start(offset)
        self.model = moved
        self.flushed(self.log.flushed_offset)

    def delete_segments(self) -> None:
        self.log.delete_segments(self.log.deletable_segments())

    def truncate(self) -> None:
        """Truncate at a random batch end at or above the high watermark (F5)."""
        min_end = max(self.model.high_watermark, self.model.start)
        ends = [b.end for b in self.model.batches if min_end <= b.end < self.model.end]
        if not ends:
            return
        truncated = self.model.truncated(self.rng.choice(ends))
        self.candidates = [Candidate(truncated._replace(flushed=truncated.end), truncated.end)]
        self.log.truncate_to(truncated.end)
        self.model = truncated._replace(flushed=truncated.end)

    def reset(self) -> None:
        """Reset the log to a random offset (F6)."""
        offset = self.model.end + self.rng.randint(0, 9)
        rows: ProducerRows = self.log.producer_rows(self.model.end) if self.rng.random() < 0.5 else ()
        initial_producers = replicated_state(self.log.producers) if rows else {}
        fresh = CompactedModel((), offset, offset, offset, offset, initial_producers)
        self.candidates = [Candidate(fresh, offset)]
        self.log.reset_to(offset, previous_epoch=self.epoch, leader_epoch=self.epoch, producers=rows)
        self.model = fresh

    # -- compaction -----------------------------------------------------------------------------------------

    def compact(self) -> None:
        """Run one or more steps of a compaction pass, starting one if necessary."""
        if self.active_pass is not None and (self.active_pass[0].source.directory != self.log.directory):
            self.active_pass = None
        for _ in range(self.rng.choice((1, 1, 2, 20))):
            try:
                if not self.compaction_step():
                    return
            except CompactionAborted:
                self.active_pass = None

    def compaction_step(self) -> bool:
        """Run one step of a pass. Return False if there is nothing more to do."""
        if self.active_pass is None:
            return self.begin_pass()
        compaction, prepared = self.active_pass[0], next(self.active_pass[1], None)
        if prepared is None:
            return self.end_pass(compaction)
        if self.rng.random() < 0.15:
            self.concurrent_operation()
        if self.rng.random() < 0.05:
            self.active_pass = None  # abandon the pass
            return False
        walk = self.log.stream_from_offset(self.model.start) if self.rng.random() < 0.3 else None
        chunks = [bytes(next(walk, b""))] if walk is not None else []
        if not self.log.swap(prepared):
            assert prepared.swapped is False
            self.active_pass = None
            return True
        self.swaps += 1
        if walk is not None:  # a reader continues across the swap
            chunks += [bytes(chunk) for chunk in walk]
            offsets = [r.offset for chunk in chunks for h, data in split(chunk) for r in decode_records(data, h)]
            assert offsets == sorted(set(offsets)), "a reader saw a record twice, or went back"
        self.check(self.model)
        return True

    def begin_pass(self) -> bool:
        now = self.clock.wall_ms()
        view = self.log.compaction.view(now)
        if not view.segments or not (view.dirty_bytes or view.tombstones_due):
            return False
        count = self.rng.choice((len(view.segments), self.rng.randint(1, len(view.segments))))
        budget = self.rng.choice((16 * 40, 16 * 40, 10**6))
        compaction = self.log.compaction.begin_pass(
            count, now, budget=budget, salt=self.rng.randbytes(16), pace=self.pace, keep_free=0
        )
        compaction.build_key_map()
        self.active_pass = (compaction, compaction.rewrite())
        self.trace.append(f"  a pass over {count} of {len(view.segments)} segments, up to {compaction.end_offset}")
        return True

    def end_pass(self, compaction: CompactionPass) -> bool:
        self.active_pass = None
        for batch in self.model.batches:
            for record in batch.records:
                if record.value is None and record.offset < compaction.end_offset:
                    self.cleaned_at.setdefault(record.offset, self.clock.wall_ms())
        if compaction.generation != self.log._state.generation:
            self.log.compaction.save_progress(compaction, self.clock.wall_ms())
            return True
        self.passes += 1
        problem = duplicate_key_problem(self.walk(self.log), compaction.end_offset)
        assert not problem, problem
        if self.rng.random() < 0.5:
            self.clock.advance(self.rng.choice((0, 1)))
        self.log.compaction.save_progress(compaction, self.clock.wall_ms())
        assert marks_are_ordered(self.log._state.marks)
        return True

    def pace(self, size: int) -> None:
        """Called by the pass while it reads and writes."""
        assert size > 0
        if self.rng.random() < 0.01:
            self.concurrent_operation()

    def concurrent_operation(self) -> None:
        """Run an operation that the event loop or another worker might run during a pass."""
        operation = self.rng.choice(
            (self.append, self.append, self.sync, self.roll, self.raise_high_watermark, self.move_start,
             self.delete_segments, self.truncate, self.purge, self.checkpoint, self.reset)
        )  # fmt: skip
        if operation is self.reset and self.rng.random() < 0.7:
            return
        self.trace.append(f"  meanwhile {operation.__name__}")
        operation()

    def compact_on_a_full_disk(self) -> None:
        self.fs.limit_space(self.rng.choice((0, 100, 1000, 5000)))
        with suppress(StorageFull, CompactionAborted):
            while self.compaction_step_with_fixed_rng():
                pass
        self.active_pass = None

    def compact_on_a_failing_disk(self) -> None:
        """Compact while a disk operation fails (S3)."""
        kind = self.rng.choice(("append", "sync", "rename", "sync_dir", "create", "unlink"))
        with suppress(ValueError):
            self.fs.fail(kind, nth=self.rng.randint(1, 4))
        with suppress(CompactionAborted):
            while self.compaction_step_with_fixed_rng():
                pass
        self.active_pass = None

    def compaction_step_with_fixed_rng(self) -> bool:
        state = self.rng.getstate()
        self.rng.seed(1)
        try:
            return self.uninterrupted_compaction_step()
        finally:
            self.rng.setstate(state)

    def uninterrupted_compaction_step(self) -> bool:
        if self.active_pass is None:
            now = self.clock.wall_ms()
            view = self.log.compaction.view(now)
            if not view.dirty_bytes:
                return False
            compaction = self.log.compaction.begin_pass(
                len(view.segments), now, budget=10**6, salt=bytes(16), pace=lambda size: None, keep_free=0
            )
            compaction.build_key_map()
            self.active_pass = (compaction, compaction.rewrite())
            return True
        prepared = next(self.active_pass[1], None)
        if prepared is None:
            self.end_pass(self.active_pass[0])
            return False
        return self.log.swap(prepared)

    # -- crashes --------------------------------------------------------------------------------------------

    def crash(self) -> None:
        self.crash_and_recover(power=self.rng.random() < 0.7)

    def crash_and_recover(self, power: bool) -> None:
        candidates = [*self.candidates, Candidate(self.model, self.model.flushed)]
        survived = True
        self.active_pass = None
        self.candidates = []
        while True:
            self.crashes += 1
            self.trace.append("  power cut" if power else "  kill")
            self.fs.crash() if power else self.fs.kill()
            survived = survived and not power
            self.fs.heal()
            if self.rng.random() < 0.3:
                self.fs.crash_at(self.rng.randint(1, 15))
            try:
                self.reopen(candidates, survived)
                return
            except SimulatedCrash as crash:
                self.trace.append(f"  {crash} while opening")
                power = self.rng.random() < 0.6

    def reopen(self, candidates: Sequence[Candidate], survived: bool) -> None:
        log = Log.open(
            self.fs,
            DIRECTORY,
            IDENTITY,
            self.config,
            self.clock,
            recovery=RecoveryPoint(),
            cache=self.cache(),
            power_failed=not survived,
        )
        self.fs.crash_at(None)
        assert not log.report.loss, f"B3: a crash was reported as corruption: {log.report}"
        self.log = log
        self.trace.append(f"  opened: {log.log_start_offset} to {log.log_end_offset}, {log.report}")
        problems = []
        end = log.log_end_offset
        for model, min_end in candidates:
            if end < min_end or end > model.end or (survived and end not in (model.end, self.model.end)):
                problems.append(f"I16: it ends at {end}, not from {min_end} to {model.end}")
                continue
            if log.log_start_offset != model.start:
                problems.append(f"it starts at {log.log_start_offset}, not at {model.start}")
                continue
            truncated = model.truncated(end)._replace(flushed=end, high_watermark=log.high_watermark)
            problem = self.problem(truncated) if truncated.end == end else "it does not end with a batch"
            if not problem:
                self.model = truncated
                self.epoch = max(self.epoch, log.leader_epochs.latest)
                return
            problems.append(problem)
        raise AssertionError("; ".join(problems))

    def restart(self) -> None:
        clean = self.rng.random() < 0.6
        self.log.close(clean)
        self.active_pass = None
        self.reopen([Candidate(self.model, self.model.end)], survived=True)

    def damage_derived(self) -> None:
        """Corrupt indexes and leave a swap file while the log is closed. No record may be lost."""
        self.log.close(self.rng.random() < 0.5)
        self.active_pass = None
        paths = [p for p in self.fs.all_files() if p.startswith(DIRECTORY) and p.endswith("index")]
        for path in self.rng.sample(paths, min(len(paths), 2)):
            if self.rng.random() < 0.5 or not self.fs.file_size(path):
                self.fs.unlink(path)
            else:
                self.fs.flip_bit(path)
        self.fs.open_append(f"{DIRECTORY}/{self.model.first:020d}.log.swap").append([b"left over"])
        self.reopen([Candidate(self.model, self.model.end)], survived=True)
        assert not [path for path in self.fs.all_files() if path.endswith(".swap")]

    def replicate_to_follower(self) -> None:
        """F6: a follower that starts at the log start with the leader's producer snapshot reaches the same state."""
        self.fs.remove_tree(FOLLOWER_DIRECTORY)
        follower = Log.create(self.fs, FOLLOWER_DIRECTORY, IDENTITY, TopicConfig(), self.clock)
        found = self.log.read(self.model.start, 1, self.model.end)
        assert found is not None
        start = found.start_offset
        follower.reset_to(start, producers=self.log.producer_rows(start))
        for chunk in self.log.stream_from_offset(self.model.start):
            batches = list(iter_headers(chunk))
            for epoch, offset in follower.epochs_to_begin(batches):
                follower.begin_epoch(epoch, offset)
            if not follower.ready_to_append(len(chunk), 1):
                follower.prepare_append(len(chunk), 1)
            follower.append_stamped(bytes(chunk), batches, 1)
        self.check_follower(follower)
        leader_state, follower_state = replicated_state(self.log.producers), replicated_state(follower.producers)
        for pid, expected in leader_state.items():
            if not self.is_live(self.model, pid):
                continue
            assert follower_state.get(pid) == expected, (
                f"I13: the follower has {follower_state.get(pid)} for producer {pid}, the leader {expected}"
            )
        follower.delete()

    # -- checks -----------------------------------------------------------------------------------------------

    def walk(self, log: Log) -> LogContents:
        chunks = list(log.stream_from_offset(log.log_start_offset, chunk_bytes=self.rng.choice((1, 3000, 10**6))))
        return decode_batches(pair for chunk in chunks for pair in split(chunk))

    def check_follower(self, follower: Log) -> None:
        assert follower.log_end_offset == self.model.end

    def check(self, model: CompactedModel) -> None:
        problem = self.problem(model)
        assert not problem, problem

    def problem(self, model: CompactedModel) -> str:
        log = self.log
        ends = (log.log_start_offset, log.log_end_offset, log.high_watermark)
        if ends != (model.start, model.end, model.high_watermark):
            return f"I7, I16: {ends} is not {(model.start, model.end, model.high_watermark)}"
        found = self.walk(log)
        now, retention_ms = self.clock.wall_ms(), self.min_retention_ms
        expired = {offset: cleaned_ms + retention_ms <= now for offset, cleaned_ms in self.cleaned_at.items()}
        # an unfinished pass may have compacted a range that the log's state does not record yet
        compacted_to = max(
            log.compacted_to, self.active_pass[0].end_offset if self.active_pass else 0, found.compacted_end
        )
        if found.compacted_end > log.high_watermark:
            return f"S4: the high watermark is {log.high_watermark}, but compaction reached {found.compacted_end}"
        return (
            contiguity_problem(found, log.log_end_offset)
            or self.record_problem(model, found, compacted_to, expired)
            or self.producer_problem(model, found)
            or self.index_problem()
        )

    def record_problem(
        self, model: CompactedModel, found: LogContents, compacted_to: int, expired: dict[int, bool]
    ) -> str:
        return compaction_problem(model, found, compacted_to, self.log.tombstone_horizon, expired)

    def producer_problem(self, model: CompactedModel, found: LogContents) -> str:
        actual, known = replicated_state(self.log.producers), model.producers()
        for pid, state in actual.items():
            if known.get(pid) != state:
                return f"I13: producer {pid} is {state}, replaying all batches gives {known.get(pid)}"
        for pid in known:
            if pid not in actual and self.is_live(model, pid):
                return f"I13: producer {pid} is forgotten"
        return producer_recovery_problem(model, found, {pid: actual[pid] for pid in actual if self.is_live(model, pid)})

    def is_live(self, model: CompactedModel, pid: int) -> bool:
        """Whether the producer has not expired.

        An expired one may be restored from a snapshot without its batches (P4).
        """
        return self.clock.monotonic() - self.last_append_time(model, pid) < 24 * 3600

    def last_append_time(self, model: CompactedModel, pid: int) -> float:
        """Return when the producer's newest batch was appended, or a time long ago if it has none (P4)."""
        found = (self.appended_at[b.base] for b in reversed(model.batches) if b.producer[0] == pid)
        return next(found, -1e9)

    def index_problem(self) -> str:
        for segment in self.log._segments.all:
            try:
                offsets, _ = segment.index.raw()
            except IndexDamaged:
                segment.rebuild_index(instead_of=segment.index)
                offsets, _ = segment.index.raw()
            positions = {
                fields[0] - segment.base_offset: position
                for position, fields, _ in segment.scan(segment.locate(segment.base_offset))
            }
            for relative, position in OFFSET_ENTRY.iter_unpack(offsets):
                if positions.get(relative) != position:
                    return f"index entry {relative} -> {position} of segment {segment.base_offset} is wrong"
        return ""
