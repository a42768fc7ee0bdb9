"""Seeded crash simulation of the real `Log` on the lossy filesystem, checked against `log_model`.

A run applies random operations to one log. Occasionally the machine loses power or the process is killed, possibly in
the middle of an operation or of recovery. The log is then reopened and checked:
- I16: it is a prefix of the written data, and includes all flushed data (after a kill, all appended data);
- I3: offsets are contiguous, epochs never decrease, and every byte is unchanged;
- reads by offset, by time and backwards, and every index entry, agree with a scan of all batches;
- data recovered at startup is flushed, so that a second crash cannot lose it;
- I13: producer state equals a replay of all batches ever written that are still below the log end (P2), and the leader
  validates batches as P3 specifies.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from flyq.model.errors import CorruptLog, EngineError, OffsetOutOfRange, StorageFailed, StorageFull
from flyq.records.header import BatchHeader
from flyq.storage.log.log import Log
from flyq.storage.producers import snapshot
from flyq.storage.producers import state as producer_state
from flyq.storage.segment.retention import segments_to_delete
from tests.sim.crashing_log import DIRECTORY, IDENTITY, CrashingLog
from tests.sim.log_checks import check_reads
from tests.sim.log_model import LogModel, ModelBatch, Outcome, Producers, fold, verdict
from tests.support.sim_filesystem import SimulatedCrash


class StorageSim(CrashingLog):
    """One run."""

    def run(self, steps: int) -> None:
        """So many operations, then a last crash and a damaged byte."""
        operations: list[tuple[int, Callable[[], None]]] = [
            (30, self.append),
            (12, self.sync),
            (3, self.write_back),
            (5, self.new_epoch),
            (4, self.roll),
            (6, self.truncate),
            (4, self.move_start),
            (3, self.delete_segments),
            (2, self.retention),
            (3, self.purge),
            (1, self.reset),
            (3, self.change_config),
            (4, self.reindex),
            (3, self.checkpoint),
            (5, self.raise_high_watermark),
            (6, self.read),
            (2, self.read_badly),
            (3, self.pass_time),
            (3, self.fill_disk),
            (2, self.break_disk),
            (2, self.restart),
            (2, self.damage_index),
            (3, self.judge),
            (7, self.crash),
        ]
        weights = [weight for weight, _ in operations]
        for _ in range(steps):
            if self.rng.random() < 0.12:
                self.fs.crash_at(self.rng.randint(1, 14))
            operation = self.rng.choices(operations, weights)[0][1]
            self.step(operation)
        self.fs.crash_at(None)
        self.crash()
        self.damage_log()

    def step(self, operation: Callable[[], None]) -> None:
        """One operation, and what a crash or a failing disk in it leads to."""
        self.outcomes = []
        self.trace.append(operation.__name__)
        try:
            operation()
        except SimulatedCrash as crash:
            self.trace.append(f"  {crash}")
            self.die(power=self.rng.random() < 0.6)
        except StorageFailed as error:
            # S3: the process ends. Unsynced bytes may be gone from the disk although the cache shows them, so only
            # what was flushed counts, as after a power cut.
            self.trace.append(f"  {error}")
            self.die(power=True)
        self.fs.heal()
        self.model = self.with_producers([self.model])

    # -- operations -----------------------------------------------------------------------------------------

    def append(self) -> None:
        if self.log.leader_epochs.latest < max(self.epoch, 1) and not self.begin(max(self.epoch, 1)):
            return
        known = self.model.producers()
        produced = self.material.produce(self.rng.randint(1, 4), self.model.end, self.epoch, known)
        expected = self.model.appended(produced.expected)
        self.outcomes = [Outcome(expected, self.model.flushed, self.model.end, "append")]
        now = self.clock.wall_ms()
        try:
            if not self.log.ready_to_append(len(produced.data), now):
                self.log.prepare_append(len(produced.data), now)
                self.roll_flushes()
            if self.rng.random() < 0.7:
                result = self.log.append(produced.data, produced.batches, self.epoch, now)
            else:
                data, batches = self.material.as_follower(produced)
                result = self.log.append_stamped(data, batches, now)
        except StorageFull:
            # what was cut off again may come back in a power cut until the cut is on the disk
            self.ghosts.append(Outcome(expected, 0, expected.end, "append that failed"))
            self.same_ends()
            return
        assert (result.base_offset, result.next_offset) == (self.model.end, expected.end)
        assert result.size == len(produced.data)
        self.model = expected
        self.same_ends()

    def sync(self) -> None:
        end = self.log.sync()
        assert end == self.model.end
        self.log.mark_flushed(end)
        assert self.log.flushed_offset == end
        self.flushed(end)

    def write_back(self) -> None:
        """As the flusher does it when many logs are dirty; an append may come between."""
        self.fs.write_back("/data")
        if self.rng.random() < 0.3:
            self.append()
        self.sync()

    def flushed(self, end: int) -> None:
        """Everything below `end` survives from now on, and what was cut off does not come back. What an earlier process
        had cut off may, until there is something new to sync: the broker syncs the whole disk after such a process."""
        if end == self.model.end:
            self.ghosts = []
            if end > self.model.flushed:
                self.old_ghosts = []
        self.model = self.model._replace(flushed=end)

    def new_epoch(self) -> None:
        self.begin(self.epoch + self.rng.randint(1, 3))

    def begin(self, epoch: int) -> bool:
        """False when the disk is full. A truncation may have taken the newest epoch from the log: it begins again."""
        try:
            self.log.begin_epoch(epoch)
        except StorageFull:
            return False
        self.epoch = epoch
        return True

    def roll(self) -> None:
        self.tolerate_full(self.log.roll)
        self.roll_flushes()

    def roll_flushes(self) -> None:
        """A roll makes the old segment durable."""
        assert self.log.flushed_offset >= self.model.flushed
        if self.log.flushed_offset > self.model.flushed:
            self.flushed(self.log.flushed_offset)

    def truncate(self) -> None:
        offset = self.rng.randint(self.model.start, self.model.end)
        expected = self.model.truncated(offset) if offset < self.model.end else self.model
        allowed = not self.strict and self.rng.random() < 0.2
        if expected.end < self.model.high_watermark and not allowed:
            try:
                self.log.truncate_to(offset)
            except OffsetOutOfRange:
                self.same_ends()
                return
            raise AssertionError(f"I8: truncated to {offset} below the high watermark")
        self.trace.append(f"  to {offset}, leaving {expected.end} of {self.model.end}")
        self.outcomes = [
            Outcome(self.model, min(self.model.flushed, expected.end), self.model.end, "truncate"),
            Outcome(expected, expected.end, expected.end, "truncated"),
        ]
        self.change(expected, lambda: self.log.truncate_to(offset, below_high_watermark=allowed))

    def move_start(self) -> None:
        offset = self.rng.randint(self.model.start, self.model.end)
        expected = self.model.started(offset)
        self.outcomes = [Outcome(expected, expected.flushed, expected.end, "start")]
        self.change(expected, lambda: self.log.advance_log_start(offset))

    def delete_segments(self) -> None:
        sealed = self.log.segments[:-1]
        count = self.rng.randint(0, len(sealed))
        expected = self.model.started(self.log.segments[count].base_offset)
        self.outcomes = [Outcome(expected, self.model.flushed, self.model.end, "delete")]
        self.change(expected, lambda: self.log.delete_segments(count))

    def retention(self) -> None:
        """As the housekeeping does it; nothing at or beyond the high watermark goes."""
        self.outcomes = [
            Outcome(self.model.started(segment.base_offset), self.model.flushed, self.model.end, "retention")
            for segment in self.log.segments
        ]
        before = self.model.high_watermark
        with suppress(StorageFull):
            self.log.delete_segments(segments_to_delete(self.log, self.clock.wall_ms()).segments)
        start = self.log.log_start_offset
        assert start <= max(before, self.model.start)
        self.model = self.model.started(start)
        self.same_ends()

    def purge(self) -> None:
        self.log.purge_deleted(self.clock.wall_ms())

    def reset(self) -> None:
        first, end = self.log.segments[0].base_offset, self.model.end
        offset = self.rng.choice((first, end, end + 1000, self.rng.randint(first, end)))
        rows = self.log.producer_rows(offset)
        told = self.stood_at(offset, rows)
        if self.rng.random() < 0.3:
            told, rows = {}, ()
        expected = LogModel((), offset, offset, offset, (), told)
        self.outcomes = [Outcome(expected, offset, offset, "reset")]
        previous = self.rng.choice((-1, self.epoch))
        self.change(expected, lambda: self.log.reset_to(offset, previous_epoch=previous, producers=rows))

    def stood_at(self, offset: int, rows: snapshot.Rows) -> Producers:
        """F6: a new copy is told what stood at its start, whatever came behind; who is forgotten by now (P4) is not
        in it."""
        table = producer_state.ProducerTable()
        table.load(rows, 0)
        told, first = table.replicated_state(), self.log.segments[0].base_offset
        model = self.with_producers([self.model])
        allowed = [model] if self.strict else [model, model.forgetful(first)]
        folds = [fold(m.told, [b for b in (*m.before, *m.batches) if b.base < offset]) for m in allowed]
        kept = [{pid: state for pid, state in found.items() if pid in self.log.producers} for found in folds]
        assert told in kept, f"F6: a copy from {offset} on is told {told}, there stood {kept[0]}"
        return told

    def change_config(self) -> None:
        self.config = self.material.config()
        self.log.apply_config(self.config)

    def reindex(self) -> None:
        stale = self.log.describe().stale_segments
        more = self.log.reindex_step(self.rng.randint(1, 3))
        assert more == (self.log.describe().stale_segments > 0) or self.log.describe().stale_segments <= stale

    def checkpoint(self) -> None:
        """The log's own and, later, the broker's file: any point that was true when it was taken may come back."""
        self.tolerate_full(self.log.checkpoint)
        self.points.append(self.log.recovery_point)

    def raise_high_watermark(self) -> None:
        value = self.rng.randint(self.model.high_watermark, self.model.end)
        self.log.high_watermark = value
        self.model = self.model._replace(high_watermark=value)

    def read(self) -> None:
        check_reads(self.log, self.model, self.rng, self.clock.wall_ms())

    def read_badly(self) -> None:
        """A read that the disk fails is told; the log goes on."""
        self.fs.fail("read", path=".log")
        with suppress(CorruptLog):
            self.read()
        self.fs.heal()

    def judge(self) -> None:
        """P3: a random batch of a known or unknown producer, against the spec."""
        self.log.expire_producers()
        known = self.log.producers.replicated_state()
        pid = self.rng.choice([*known, 10**7])
        epoch, window = known.get(pid, (0, ((0, 0, 0),)))
        about = self.rng.choice(window)
        first = (self.rng.choice((about[0], about[1] + 1, 0)) + self.rng.choice((0, 0, 0, -1, 1, -40, 40))) % 2**31
        count = self.rng.choice(((about[1] - about[0]) % 2**31 + 1, 1, 3))
        epoch = max(0, epoch + self.rng.choice((0, 0, 0, 0, 1, -1)))
        header = BatchHeader(0, 61, 0, 3, 0, 0, count - 1, 0, 0, pid, epoch, first, count)
        try:
            judged = self.log.check_sequences([(0, header)])
            found: int | str = -1 if judged is None else judged[0]
        except EngineError as error:
            found = type(error).__name__
        assert found == verdict(known, pid, epoch, first, count), f"P3: {header} with {known.get(pid)}: {found}"

    def pass_time(self) -> None:
        self.clock.advance(self.rng.choice((0.01, 1, 60, 3600, 40_000)))
        if self.rng.random() < 0.5:
            self.log.expire_producers()

    def fill_disk(self) -> None:
        """A few operations with little room (the room is back at the end of the step)."""
        for operation in self.rng.choices((self.append, self.roll, self.truncate, self.move_start, self.sync), k=4):
            self.fs.limit_space(self.rng.choice((0, 10, 100, 1000)))
            self.trace.append(f"  full disk: {operation.__name__}")
            self.outcomes = []
            operation()

    def break_disk(self) -> None:
        """An error of the disk ends the process (S3), or is not met."""
        kind = self.rng.choice(("append", "sync", "rename", "sync_dir", "create", "truncate"))
        self.fs.fail(kind, nth=self.rng.randint(1, 3))
        self.trace.append(f"  failing {kind}")
        for operation in (self.append, self.sync, self.roll, self.append, self.sync):
            self.outcomes = []
            operation()

    def restart(self) -> None:
        """Stop and start, in order or not."""
        clean = self.rng.random() < 0.6
        self.log.close(clean)
        least = self.model.end
        if clean:
            self.points.append(self.log.recovery_point)
            self.model = self.model._replace(flushed=self.model.end)
        self.reopen([Outcome(self.model, least, least, "restart")], cache_survived=True)

    def damage_index(self) -> None:
        """Indexes are derived: whatever happens to them while the broker is down, nothing is lost."""
        self.log.close(self.rng.random() < 0.5)
        derived = ("index",) if self.strict else ("index", ".psnap")
        paths = [path for path in self.fs.all_files() if path.endswith(derived)]
        for path in self.rng.sample(paths, min(len(paths), self.rng.randint(1, 3))):
            self.spoil(path)
        end = self.model.end
        self.reopen([Outcome(self.model, end, end, "damaged index")], cache_survived=True)

    def spoil(self, path: str) -> None:
        """Remove, cut, lengthen, replace or flip a bit of a file that is derived from the log."""
        data = self.fs.read_bytes(path)
        how = self.rng.choice(("missing", "short", "long", "garbage", "zeros", "flip", "other"))
        self.trace.append(f"  {path}: {how}")
        self.fs.unlink(path)
        if how == "missing":
            return
        others = [other for name, other in self.fs.all_files().items() if name.endswith("index")]
        data = {
            "short": data[: self.rng.randint(0, len(data))],
            "long": data + self.rng.randbytes(self.rng.randint(1, 64)),
            "garbage": self.rng.randbytes(len(data)),
            "zeros": bytes(len(data)),
            "flip": data,
            "other": self.rng.choice(others) if others else data,
        }[how]
        self.fs.open_append(path).append([data])
        if how == "flip" and data:
            self.fs.flip_bit(path)

    def crash(self) -> None:
        self.die(power=self.rng.random() < 0.7)

    def damage_log(self) -> None:
        """S4, S5: a flipped bit below the recovery point is found, when opening or when reading, and cuts nothing."""
        self.log.close(clean=True)
        point = self.log.recovery_point
        paths = [path for path, data in self.fs.all_files().items() if path.endswith(".log") and data]
        if not paths or not self.model.batches:
            return
        at = self.rng.randrange(sum(len(batch.data) for batch in self.model.batches))
        damaged = next(b for b in self.model.batches if (at := at - len(b.data)) < 0)
        within = at + len(damaged.data)
        if within == 16:
            return  # the format number stands outside the checksum; other formats than 3 are only reserved
        self.hit(damaged, within, paths)
        try:
            log = Log.open(self.fs, DIRECTORY, IDENTITY, self.config, self.clock, recovery=point, cache=self.cache())
        except CorruptLog:
            return
        assert log.log_end_offset == self.model.end
        try:
            list(log.stream_from_offset(damaged.base if damaged.base > self.model.start else self.model.start))
        except CorruptLog:
            return
        raise AssertionError(f"S5: a flipped bit in byte {within} of the batch at {damaged.base} was served")

    def hit(self, batch: ModelBatch, within: int, paths: list[str]) -> None:
        """Flip a bit of the batch where it lies."""
        for path in sorted(paths):
            found = self.fs.read_bytes(path).find(batch.data)
            if found >= 0:
                self.fs.flip_bit(path, found + within)
                self.trace.append(f"  flipped a bit of byte {within} of batch {batch.base} in {path}")
                return
        raise AssertionError(f"batch {batch.base} is in no file")
