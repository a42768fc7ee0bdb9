"""Seeded simulation of secondary indexes, on top of the log and operations of `compaction_sim`.

Indexes are built incrementally, with crashes, full disks, corrupt files and very little memory. Every page of every
lookup is checked against a full scan up to the high watermark.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator

import msgspec

from flyq.model.index_fields import IndexField, index_fields
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.secondary.index_directory import DIRECTORY as LOOKUP
from flyq.secondary.partition_index import PartitionIndex
from flyq.secondary.search import DEFAULT_START, Query, search
from flyq.secondary.verification import check_field
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.log_types import IndexGap
from flyq.storage.log.log import Log
from tests.sim.compaction_model import CompactedModel
from tests.sim.compaction_sim import DIRECTORY, CompactionSim
from tests.support.sim_filesystem import SimulatedCrash

FIELDS = index_fields("key,header:h,json:n,json:s")
SUBSETS = ("key,header:h,json:n,json:s", "key,json:n", "header:h", "json:s,key")


def no_pace(_: int) -> None:
    """Full speed."""


class SecondarySim(CompactionSim):
    """One run."""

    def __init__(self, seed: int) -> None:
        self.index: PartitionIndex | None = None
        self.busy = False
        self.fields = FIELDS
        self.lookups = self.hits = self.damages = self.written = 0
        super().__init__(seed)
        self.budget = self.rng.choice((0, 2_000, 10**9))

    def some_records(self, offset: int) -> list[StoredRecord]:
        found = []
        for record in super().some_records(offset):
            kind = self.rng.random()
            if kind < 0.5:
                number, name = self.rng.randrange(9), self.rng.choice(("a", "ab", "abc", "x" * 300, "x" * 301))
                value = msgspec.json.encode({"n": [number, number + 1], "s": name})
                record = msgspec.structs.replace(record, value=value)
            if kind > 0.3:
                headers = tuple(("h", b"%d" % self.rng.randrange(20)) for _ in range(self.rng.randrange(3)))
                record = msgspec.structs.replace(record, headers=headers)
            found.append(record)
        return found

    def die(self, power: bool) -> None:
        super().die(power)
        self.new_epoch()  # a leader that comes back, or another one, begins a new epoch before it appends

    def restart(self) -> None:
        super().restart()
        self.new_epoch()

    def damage_derived(self) -> None:
        super().damage_derived()
        self.new_epoch()

    # -- the index ------------------------------------------------------------------------------------------

    def present(self) -> PartitionIndex:
        """The index of the log as it is open now."""
        if self.index is None or self.index.log is not self.log:
            self.index = PartitionIndex(self.fs, self.log, FileCache(self.rng.choice((2, 64))), self.clock)
            self.index.configure(self.fields)
        return self.index

    def check(self, model: CompactedModel) -> None:
        super().check(model)
        if self.busy:
            return
        self.busy = True
        try:
            self.index_turn()
            if self.rng.random() < 0.1:
                self.verify()
            self.look_up()
        finally:
            self.busy = False

    def index_turn(self) -> None:
        rng = self.rng
        kind = rng.random()
        if kind < 0.05:
            self.damage_index()
        elif kind < 0.1:
            self.fields = index_fields(rng.choice(SUBSETS))
        elif kind < 0.12:
            self.present().rebuild([field.text for field in self.fields[:2]])
        if rng.random() < 0.1:
            self.fs.crash_at(rng.randint(1, 12))
        elif rng.random() < 0.1:
            self.fs.limit_space(rng.choice((0, 500, 5_000)))
        elif rng.random() < 0.05:
            self.fs.fail(rng.choice(("sync", "rename", "create", "append")), error=errno.EIO, path=LOOKUP)
        try:
            self.build()
        except SimulatedCrash as crash:
            self.trace.append(f"  {crash} while indexing")
            self.candidates = []
            self.die(power=rng.random() < 0.6)
        except OSError as error:
            self.trace.append(f"  indexing: {error}")
        self.fs.heal()

    def build(self) -> None:
        index = self.present()
        index.configure(self.fields)
        for _ in range(self.rng.choice((0, 1, 2, 50))):
            if not index.step(no_pace):
                break
            while index.memory > self.budget:
                index.spill(no_pace)
        if self.rng.random() < 0.5:
            while index.merge(no_pace):
                pass

    def damage_index(self) -> None:
        paths = [path for path in self.fs.all_files() if path.startswith(f"{DIRECTORY}/{LOOKUP}/")]
        for path in self.rng.sample(paths, min(len(paths), 2)):
            self.damages += 1
            if self.rng.random() < 0.3:
                self.fs.unlink(path)
            else:
                self.fs.flip_bit(path)
            if self.index is not None and self.rng.random() < 0.5:
                self.index = None  # found at the next start; else by a look-up

    def verify(self) -> None:
        """An index without damage has everything; damage is told, dropped, and gone."""
        index = self.present()
        for field in index_fields(",".join(index.fields)):
            for fault in self.checked(index, field):
                assert self.damages, fault
            assert not list(self.checked(index, field))

    def checked(self, index: PartitionIndex, field: IndexField) -> Iterator[IndexGap]:
        at = 0
        while at >= 0:
            faults, at = check_field(index, field, at, no_pace, lambda: self.rng.random() < 0.3)
            yield from faults

    # -- look-ups -------------------------------------------------------------------------------------------

    def look_up(self) -> None:
        rng, index = self.rng, self.present()
        field = rng.choice(index_fields(",".join(index.fields)))
        records = list(self.all_records())
        values = {term for record in records for term in terms_of(field.text, record)}
        value = rng.choice(sorted(values)) if values and rng.random() < 0.8 else rng.choice((b"", b"none", b"1", b"x"))
        prefix = rng.random() < 0.4
        if prefix:
            value = value[: rng.choice((0, 1, 2, 254, 256, 400))]
        expected = [
            record
            for record in records
            if any(t.startswith(value) if prefix else t == value for t in terms_of(field.text, record))
        ]
        newest_first = rng.random() < 0.5
        found = list(self.pages(index, Query(field, value, prefix, newest_first)))
        self.lookups += 1
        self.hits += len(found)
        if newest_first:
            expected.reverse()
        assert found == expected, (
            f"{field.text} {'prefix ' if prefix else ''}{value[:20]!r} {'newest' if newest_first else 'oldest'} first: "
            f"{[r.offset for r in found]}, a scan gives {[r.offset for r in expected]}; {index.describe(FIELDS)}"
        )

    def pages(self, index: PartitionIndex, query: Query) -> Iterator[StoredRecord]:
        rng, start = self.rng, DEFAULT_START
        for _ in range(10_000):
            asked = msgspec.structs.replace(
                query,
                start=start,
                limit=rng.choice((1, 2, 7, 1000)),
                max_bytes=rng.choice((1, 2_000, 10**6)),
                max_scan_bytes=rng.choice((1, 3_000, 10**6)),
            )
            late = rng.random() < 0.1
            answer = search(index, asked, no_pace, lambda late=late: late)  # type: ignore[misc]
            assert answer.high_watermark == self.log.high_watermark
            assert len(answer.offsets) <= asked.limit
            assert len(answer.batches) <= 1 or sum(map(len, answer.batches)) <= asked.max_bytes
            held = {record.offset: record for batch in answer.batches for record in read_records(batch)}
            yield from [held[offset] for offset in answer.offsets]
            if answer.next == DEFAULT_START:
                return
            assert answer.next != start, "a page makes progress"
            start = answer.next
        raise AssertionError("a look-up never ends")

    def all_records(self) -> Iterator[StoredRecord]:
        log: Log = self.log
        at, end = log.log_start_offset, log.high_watermark
        while at < end:
            read = log.read(at, 10**6, end)
            if read is None or not read.data:
                return
            for record in read_records(read.data):
                if log.log_start_offset <= record.offset < end:
                    yield record
            at = read.next_offset


def terms_of(field: str, record: StoredRecord) -> list[bytes]:
    """What a field means, said as simply as possible, for the records of this simulation."""
    if field == "key":
        return [] if record.key is None else [record.key]
    if field == "header:h":
        return [value for name, value in record.headers if name == "h" and value is not None]
    try:
        document = msgspec.json.decode(record.value or b"")
    except ValueError:
        return []
    if not isinstance(document, dict):
        return []
    return [str(n).encode() for n in document["n"]] if field == "json:n" else [document["s"].encode()]
