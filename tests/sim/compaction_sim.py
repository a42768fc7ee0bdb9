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
from flyq.model.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import BatchHeader, iter_headers, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PreparedSwap
from flyq.storage.compaction.strategy import marks_are_ordered
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from flyq.storage.producers.snapshot import Rows
from flyq.storage.segment.index_format import OFFSET_ENTRY
from flyq.storage.segment.sealed_index import IndexDamaged
from tests.sim.compaction_model import (
    CompactedModel,
    Seen,
    WrittenBatch,
    is_dense,
    left_over,
    remembered,
    seen,
    why_not,
)
from tests.support.clock import ManualClock
from tests.support.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/t-0"
COPY = "/copy/t-0"
IDENTITY = PartitionIdentity("c1", 5, "t", 0)
RETENTION_MS = 5_000


class Candidate(NamedTuple):
    """What a crash may leave: `model` up to any batch's end from `least` on."""

    model: CompactedModel
    least: int


def split(piece: Buffer) -> list[tuple[BatchHeader, memoryview]]:
    """The batches of a piece."""
    view = memoryview(piece)
    return [(header, view[at : at + header.size]) for at, header in iter_headers(view)]


class CompactionSim:
    """One run. `trace` tells the story of a failure."""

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
        """When a tombstone was first part of a whole pass."""
        self.last_seen: dict[int, float] = {}
        self.appended_at: dict[int, float] = {}
        """By base offset."""
        self.number = 0
        self.at: tuple[CompactionPass, Iterator[PreparedSwap]] | None = None
        self.config = self.some_config()
        self.least_retention = self.config.delete_retention_ms
        """The shortest that it ever was."""
        self.fs.make_dirs("/data")
        self.fs.make_dirs("/copy")
        self.log = Log.create(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, cache=self.cache())

    def some_config(self) -> TopicConfig:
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

    def run(self, steps: int) -> None:
        operations: list[tuple[int, Callable[[], None]]] = [
            (24, self.append),
            (8, self.sync),
            (5, self.roll),
            (10, self.raise_high_watermark),
            (22, self.compact),
            (2, self.compact_on_a_full_disk),
            (2, self.compact_on_a_bad_disk),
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
            (2, self.fill_a_copy),
            (6, self.crash),
        ]
        weights = [weight for weight, _ in operations]
        for _ in range(steps):
            if self.rng.random() < 0.12:
                self.fs.crash_at(self.rng.randint(1, 30))
            self.step(self.rng.choices(operations, weights)[0][1])
        self.fs.crash_at(None)
        self.crash()

    def step(self, operation: Callable[[], None]) -> None:
        self.candidates = []
        self.trace.append(operation.__name__)
        try:
            operation()
        except SimulatedCrash as crash:
            self.trace.append(f"  {crash}")
            self.die(power=self.rng.random() < 0.6)
        except StorageFailed as error:
            self.trace.append(f"  {error}")
            self.die(power=True)
        self.fs.heal()
        self.check(self.model)

    # -- the log --------------------------------------------------------------------------------------------

    def append(self) -> None:
        log, rng = self.log, self.rng
        if log.leader_epochs.latest < self.epoch:
            log.begin_epoch(self.epoch)
        for _ in range(rng.choice((1, 2, 6, 12))):
            records, producer = self.some_records(self.model.end), self.some_producer()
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
            grown = self.model._replace(batches=(*self.model.batches, expected))
            self.candidates = [Candidate(grown, self.model.end)]
            self.appended_at[expected.base] = self.clock.monotonic()
            now = self.clock.wall_ms()
            if not log.ready_to_append(len(data), now):
                log.prepare_append(len(data), now)
                self.flushed(log.flushed_offset)
                grown = grown._replace(flushed=self.model.flushed)
            log.append(data, [(0, header)], self.epoch, now)
            self.model = grown

    def as_stored(self, data: bytearray, header: BatchHeader) -> list[StoredRecord]:
        placed = header._replace(base_offset=self.model.end)
        return [*seen([(placed, memoryview(data))]).records.values()]

    def some_records(self, offset: int) -> list[StoredRecord]:
        rng, now, records = self.rng, self.clock.wall_ms(), []
        keyless = rng.random() < 0.05
        for at in range(rng.choice((1, 1, 2, 5, 12))):
            self.number += 1
            name = rng.choice((b"%d", b"a longer key, number %d")) % rng.randrange(rng.choice((3, 12)))
            key = None if keyless and rng.random() < 0.6 else name
            value = None if rng.random() < 0.2 else b"%d" % self.number + rng.randbytes(rng.choice((0, 20, 300)))
            headers = (("h", b"1"),) if rng.random() < 0.3 else ()
            records.append(StoredRecord(offset + at, now + rng.choice((0, 0, 5, -9000)), key, value, headers))
        return records

    def some_producer(self) -> tuple[int, int, int]:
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
        self.log.checkpoint()

    def purge(self) -> None:
        self.log.purge_deleted(self.clock.wall_ms())

    def reindex(self) -> None:
        if self.rng.random() < 0.5:
            self.config = self.some_config()
            self.least_retention = min(self.least_retention, self.config.delete_retention_ms)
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
        """F5: somewhere behind the high watermark."""
        least = max(self.model.high_watermark, self.model.start)
        ends = [b.end for b in self.model.batches if least <= b.end < self.model.end]
        if not ends:
            return
        cut = self.model.cut(self.rng.choice(ends))
        self.candidates = [Candidate(cut._replace(flushed=cut.end), cut.end)]
        self.log.truncate_to(cut.end)
        self.model = cut._replace(flushed=cut.end)

    def reset(self) -> None:
        """F6: begun anew at some offset."""
        offset = self.model.end + self.rng.randint(0, 9)
        rows: Rows = self.log.producer_rows(self.model.end) if self.rng.random() < 0.5 else ()
        told = self.log.producers.replicated_state() if rows else {}
        fresh = CompactedModel((), offset, offset, offset, offset, told)
        self.candidates = [Candidate(fresh, offset)]
        self.log.reset_to(offset, previous_epoch=self.epoch, learned_in=self.epoch, producers=rows)
        self.model = fresh

    # -- compaction -----------------------------------------------------------------------------------------

    def compact(self) -> None:
        """Begin a pass or go on with one, or several steps at once."""
        if self.at is not None and (self.at[0].source.directory != self.log.directory):
            self.at = None
        for _ in range(self.rng.choice((1, 1, 2, 20))):
            try:
                if not self.compact_on():
                    return
            except CompactionAborted:
                self.at = None

    def compact_on(self) -> bool:
        """One step of a pass; False = there is nothing more to do."""
        if self.at is None:
            return self.begin_pass()
        done, prepared = self.at[0], next(self.at[1], None)
        if prepared is None:
            return self.end_pass(done)
        if self.rng.random() < 0.15:
            self.meanwhile()
        if self.rng.random() < 0.05:
            self.at = None  # left where it is
            return False
        walk = self.log.stream_from_offset(self.model.start) if self.rng.random() < 0.3 else None
        pieces = [bytes(next(walk, b""))] if walk is not None else []
        if not self.log.swap(prepared):
            assert prepared.swapped is False
            self.at = None
            return True
        self.swaps += 1
        if walk is not None:  # who reads goes on over the swap
            pieces += [bytes(piece) for piece in walk]
            offsets = [r.offset for piece in pieces for h, data in split(piece) for r in decode_records(data, h)]
            assert offsets == sorted(set(offsets)), "a reader met a record twice, or went back"
        self.check(self.model)
        return True

    def begin_pass(self) -> bool:
        now = self.clock.wall_ms()
        view = self.log.compaction_view(now)
        if not view.segments or not (view.dirty_bytes or view.tombstones_due):
            return False
        count = self.rng.choice((len(view.segments), self.rng.randint(1, len(view.segments))))
        budget = self.rng.choice((16 * 40, 16 * 40, 10**6))
        begun = self.log.begin_compaction(
            count, now, budget=budget, salt=self.rng.randbytes(16), pace=self.pace, keep_free=0
        )
        begun.build_key_map()
        self.at = (begun, begun.rewrite())
        self.trace.append(f"  a pass over {count} of {len(view.segments)} segments, up to {begun.below}")
        return True

    def end_pass(self, done: CompactionPass) -> bool:
        self.at = None
        for batch in self.model.batches:
            for record in batch.records:
                if record.value is None and record.offset < done.below:
                    self.cleaned_at.setdefault(record.offset, self.clock.wall_ms())
        if done.generation != self.log._state.generation:
            self.log.compacted(done, self.clock.wall_ms())
            return True
        self.passes += 1
        problem = left_over(self.walk(self.log), done.below)
        assert not problem, problem
        if self.rng.random() < 0.5:
            self.clock.advance(self.rng.choice((0, 1)))
        self.log.compacted(done, self.clock.wall_ms())
        assert marks_are_ordered(self.log._state.marks)
        return True

    def pace(self, size: int) -> None:
        """Called by the pass while it reads and writes."""
        assert size > 0
        if self.rng.random() < 0.01:
            self.meanwhile()

    def meanwhile(self) -> None:
        """What the owner and other workers do while a pass is under way."""
        what = self.rng.choice(
            (self.append, self.append, self.sync, self.roll, self.raise_high_watermark, self.move_start,
             self.delete_segments, self.truncate, self.purge, self.checkpoint, self.reset)
        )  # fmt: skip
        if what is self.reset and self.rng.random() < 0.7:
            return
        self.trace.append(f"  meanwhile {what.__name__}")
        what()

    def compact_on_a_full_disk(self) -> None:
        self.fs.limit_space(self.rng.choice((0, 100, 1000, 5000)))
        with suppress(StorageFull, CompactionAborted):
            while self.compact_without_company():
                pass
        self.at = None

    def compact_on_a_bad_disk(self) -> None:
        """S3."""
        kind = self.rng.choice(("append", "sync", "rename", "sync_dir", "create", "unlink"))
        with suppress(ValueError):
            self.fs.fail(kind, nth=self.rng.randint(1, 4))
        with suppress(CompactionAborted):
            while self.compact_without_company():
                pass
        self.at = None

    def compact_without_company(self) -> bool:
        state = self.rng.getstate()
        self.rng.seed(1)
        try:
            return self.compact_quietly()
        finally:
            self.rng.setstate(state)

    def compact_quietly(self) -> bool:
        if self.at is None:
            now = self.clock.wall_ms()
            view = self.log.compaction_view(now)
            if not view.dirty_bytes:
                return False
            begun = self.log.begin_compaction(
                len(view.segments), now, budget=10**6, salt=bytes(16), pace=lambda size: None, keep_free=0
            )
            begun.build_key_map()
            self.at = (begun, begun.rewrite())
            return True
        prepared = next(self.at[1], None)
        if prepared is None:
            self.end_pass(self.at[0])
            return False
        return self.log.swap(prepared)

    # -- crashes --------------------------------------------------------------------------------------------

    def crash(self) -> None:
        self.die(power=self.rng.random() < 0.7)

    def die(self, power: bool) -> None:
        candidates = [*self.candidates, Candidate(self.model, self.model.flushed)]
        survived = True
        self.at = None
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
            self.fs, DIRECTORY, IDENTITY, self.config, self.clock, recovery=RecoveryPoint(), cache=self.cache()
        )
        self.fs.crash_at(None)
        self.log = log
        self.trace.append(f"  opened: {log.log_start_offset} to {log.log_end_offset}, {log.report}")
        problems = []
        end = log.log_end_offset
        for model, least in candidates:
            if end < least or end > model.end or (survived and end not in (model.end, self.model.end)):
                problems.append(f"I16: it ends at {end}, not from {least} to {model.end}")
                continue
            if log.log_start_offset != model.start:
                problems.append(f"it starts at {log.log_start_offset}, not at {model.start}")
                continue
            cut = model.cut(end)._replace(flushed=end, high_watermark=log.high_watermark)
            problem = self.problem(cut) if cut.end == end else "it does not end with a batch"
            if not problem:
                self.model = cut
                self.epoch = max(self.epoch, log.leader_epochs.latest)
                return
            problems.append(problem)
        raise AssertionError("; ".join(problems))

    def restart(self) -> None:
        clean = self.rng.random() < 0.6
        self.log.close(clean)
        self.at = None
        self.reopen([Candidate(self.model, self.model.end)], survived=True)

    def damage_derived(self) -> None:
        """Indexes, snapshots and leftovers: whatever happens to them while the broker is down, records stay."""
        self.log.close(self.rng.random() < 0.5)
        self.at = None
        paths = [p for p in self.fs.all_files() if p.startswith(DIRECTORY) and p.endswith("index")]
        for path in self.rng.sample(paths, min(len(paths), 2)):
            if self.rng.random() < 0.5 or not self.fs.file_size(path):
                self.fs.unlink(path)
            else:
                self.fs.flip_bit(path)
        self.fs.open_append(f"{DIRECTORY}/{self.model.first:020d}.log.swap").append([b"left over"])
        self.reopen([Candidate(self.model, self.model.end)], survived=True)
        assert not [path for path in self.fs.all_files() if path.endswith(".swap")]

    def fill_a_copy(self) -> None:
        """F6: a follower that begins at the log's start, with what it is told of producers, comes to the same."""
        self.fs.remove_tree(COPY)
        copy = Log.create(self.fs, COPY, IDENTITY, TopicConfig(), self.clock)
        found = self.log.read(self.model.start, 1, self.model.end)
        assert found is not None
        start = found.start_offset
        copy.reset_to(start, producers=self.log.producer_rows(start))
        for piece in self.log.stream_from_offset(self.model.start):
            batches = list(iter_headers(piece))
            for epoch, offset in copy.epochs_to_begin(batches):
                copy.begin_epoch(epoch, offset)
            if not copy.ready_to_append(len(piece), 1):
                copy.prepare_append(len(piece), 1)
            copy.append_stamped(bytes(piece), batches, 1)
        assert copy.log_end_offset == self.model.end
        mine, theirs = self.log.producers.replicated_state(), copy.producers.replicated_state()
        for pid, replicated_state in mine.items():
            if not self.is_live(self.model, pid):
                continue
            assert theirs.get(pid) == replicated_state, (
                f"I13: a copy says {theirs.get(pid)} of producer {pid}, the log {replicated_state}"
            )
        copy.delete()

    # -- checks -----------------------------------------------------------------------------------------------

    def walk(self, log: Log) -> Seen:
        pieces = list(log.stream_from_offset(log.log_start_offset, chunk_bytes=self.rng.choice((1, 3000, 10**6))))
        return seen(pair for piece in pieces for pair in split(piece))

    def check(self, model: CompactedModel) -> None:
        problem = self.problem(model)
        assert not problem, problem

    def problem(self, model: CompactedModel) -> str:
        log = self.log
        ends = (log.log_start_offset, log.log_end_offset, log.high_watermark)
        if ends != (model.start, model.end, model.high_watermark):
            return f"I7, I16: {ends} is not {(model.start, model.end, model.high_watermark)}"
        found = self.walk(log)
        now, wait = self.clock.wall_ms(), self.least_retention
        expired = {offset: at + wait <= now for offset, at in self.cleaned_at.items()}
        # a pass that was left in the middle has compacted a part that the log's state does not tell of yet
        compacted_to = max(log.compacted_to, self.at[0].below if self.at else 0, found.compacted_end)
        if found.compacted_end > log.high_watermark:
            return f"S4: the high watermark is {log.high_watermark}, compacted is up to {found.compacted_end}"
        return (
            is_dense(found, log.log_end_offset)
            or why_not(model, found, compacted_to, log.tombstone_horizon, expired)
            or self.producer_problem(model, found)
            or self.index_problem()
        )

    def producer_problem(self, model: CompactedModel, found: Seen) -> str:
        replicated_state, known = self.log.producers.replicated_state(), model.producers()
        for pid, state in replicated_state.items():
            if known.get(pid) != state:
                return f"I13: producer {pid} is {state}, all batches say {known.get(pid)}"
        for pid in known:
            if pid not in replicated_state and self.is_live(model, pid):
                return f"I13: producer {pid} is forgotten"
        return remembered(
            model, found, {pid: replicated_state[pid] for pid in replicated_state if self.is_live(model, pid)}
        )

    def is_live(self, model: CompactedModel, pid: int) -> bool:
        """One whose time was over may be known again after a restart, from a snapshot; its batches may be gone (P4)."""
        return self.clock.monotonic() - self.newest_at(model, pid) < 24 * 3600

    def newest_at(self, model: CompactedModel, pid: int) -> float:
        """When the newest batch of a producer was appended; long ago, if there is none (P4)."""
        found = (self.appended_at[b.base] for b in reversed(model.batches) if b.producer[0] == pid)
        return next(found, -1e9)

    def index_problem(self) -> str:
        for segment in self.log._segments.all:
            try:
                offsets, _ = segment.index.raw()
            except IndexDamaged:
                segment.rebuild_index(instead_of=segment.index)
                offsets, _ = segment.index.raw()
            places = {
                fields[0] - segment.base_offset: position
                for position, fields, _ in segment.scan(segment.locate(segment.base_offset))
            }
            for relative, position in OFFSET_ENTRY.iter_unpack(offsets):
                if places.get(relative) != position:
                    return f"index entry {relative} -> {position} of segment {segment.base_offset} is wrong"
        return ""
