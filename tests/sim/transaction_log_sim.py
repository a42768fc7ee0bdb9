"""The compaction crash simulation with transactions in the log (T7, T8, T9).

Each transaction's outcome is drawn at its first batch, because a decision is final: a marker that a crash or truncation
removes is written again with the same outcome. The `.txn` files are also lost, corrupted and replaced by old copies.

Checked after every step and every start, in addition to the checks of `compaction_sim`:
- a committed read returns exactly the committed records, apart from valid compaction, also on a new follower;
- the last stable offset stops at the first undecided batch, and no further back than its transaction's first;
- a batch that was read earlier is never given the wrong outcome;
- compaction leaves undecided batches alone and no transactional batch behind;
- the loss of a flushed tail is reported, and a crash never is;
- a marker is removed only after its retention, and below the tombstone horizon.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from unittest.mock import patch

from flyq.model.errors import CorruptLog, NotReady, StorageFull
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, BatchHeader, parse_header, seal
from flyq.records.isolation.aborted_ranges import RANGE_BYTES
from flyq.records.markers import is_marker, is_transactional_data, marker_batch
from flyq.records.message import StoredRecord
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from tests.sim.compaction_model import CompactedModel, LogContents, Transaction, WrittenBatch, compaction_problem
from tests.sim.compaction_sim import DIRECTORY, IDENTITY, Candidate, CompactionSim


def unmarked(model: CompactedModel) -> dict[Transaction, int]:
    """Return the first offset of each transaction that has batches but no marker."""
    found: dict[Transaction, int] = {}
    for batch in model.batches:
        if batch.transaction is not None and batch.records:
            found.setdefault(batch.transaction, batch.base)
        elif batch.transaction is not None:
            found.pop(batch.transaction, None)
    return found


class TransactionLogSim(CompactionSim):
    """One run."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.decided: set[Transaction] = set()
        """The transactions that have had a marker, even if it was lost."""
        self.old_files: list[tuple[str, bytes]] = []
        self.held: list[tuple[BatchHeader, bool]] = []
        """Batches that a slow reader has read but not yet filtered, and whether they are aborted."""
        self.hidden = self.expired_markers = 0
        self.compacts = self.rng.random() < 0.7
        self.first_transaction_at = self.rng.choice((0, 0, 150))

    def run(self, steps: int) -> None:
        with (
            patch("flyq.storage.log.transactions.RANGES_PER_FILE", self.rng.choice((1, 1, 3, 1000))),
            patch("flyq.records.isolation.aborted_ranges._BLOCK_BYTES", self.rng.choice((1, 3, 1000)) * RANGE_BYTES),
        ):
            super().run(steps)

    def operations(self) -> list[tuple[int, Callable[[], None]]]:
        extra = [(5, self.damage_transaction_files), (3, self.fill_disk), (3, self.restart), (4, self.truncate)]
        extra += [(8, self.checkpoint)]
        return [*super().operations(), *extra, (3, self.roll), (2, self.roll_and_truncate), (2, self.lose_flushed_tail)]

    def compact(self) -> None:
        if self.compacts:
            super().compact()

    def append(self) -> None:
        if self.model.end < self.first_transaction_at or self.rng.random() < 0.15:
            super().append()
            return
        if self.log.leader_epochs.latest < self.epoch:
            self.log.begin_epoch(self.epoch)
        for _ in range(self.rng.choice((1, 2, 6, 12))):
            pending = list(unmarked(self.model))
            if pending and self.rng.random() < 0.45:
                self.append_marker(self.rng.choice(pending))
            else:
                self.append_transactional(pending)

    def append_marker(self, transaction: Transaction) -> None:
        epoch = transaction.epoch + self.rng.randint(0, 1)
        data = marker_batch(
            transaction.producer, epoch, commit=transaction.commits, index=7, now_ms=self.clock.wall_ms()
        )
        self.decided.add(transaction)
        self.write(data, WrittenBatch(self.model.end, self.epoch, (), transaction=transaction, offsets=1))

    def append_transactional(self, pending: list[Transaction]) -> None:
        rng, records = self.rng, self.random_records(self.model.end)
        pid = 10**7 + 3 * int(self.clock.monotonic() // 36_000) + rng.randrange(3)  # new ids before the old ones expire
        epoch, window = self.model.producers().get(pid, (0, ((0, -1, 0),)))
        sequence = window[-1][1] + 1
        transaction = next((found for found in pending if found.producer == pid), None)
        if transaction is None:
            if rng.random() < 0.5:  # version 2 of the protocol starts each transaction in a new epoch
                epoch, sequence = epoch + 1, 0
            transaction = Transaction(self.number, pid, epoch, rng.random() < 0.55)
        producer = (pid, epoch, sequence)
        times, keys = [record.timestamp for record in records], [record.key for record in records]
        data = encode_batch(times, keys, [r.value for r in records], codec=rng.choice((0, 2)), producer=producer)
        header = parse_header(data)
        seal(data, header._replace(attributes=header.attributes | TRANSACTIONAL), header.codec)
        stored = tuple(self.as_stored(data, parse_header(data)))
        self.write(data, WrittenBatch(self.model.end, self.epoch, stored, producer, transaction))

    def end_pass(self, compaction: CompactionPass) -> bool:
        for batch in self.model.batches:
            if not batch.records and batch.base < compaction.end_offset:
                self.cleaned_at.setdefault(batch.base, self.clock.wall_ms())
        return super().end_pass(compaction)

    # -- faults ---------------------------------------------------------------------------------------------

    def transaction_files(self) -> list[tuple[str, bytes]]:
        files = self.fs.all_files().items()
        return sorted((path, data) for path, data in files if path.startswith(DIRECTORY) and path.endswith(".txn"))

    def roll_and_truncate(self) -> None:
        """Leave the file of a segment whose end is then written again, by the leader of a later epoch."""
        self.roll()
        self.old_files += self.transaction_files()[-1:]
        self.truncate()

    def truncate(self) -> None:
        self.new_epoch()
        super().truncate()

    def crash_and_recover(self, power: bool) -> None:
        self.new_epoch()  # a leader never writes an offset twice in one epoch
        super().crash_and_recover(power)

    def reopen(self, candidates: Sequence[Candidate], survived: bool) -> None:
        self.held = []  # no read outlives its process
        super().reopen(candidates, survived)

    def damage_transaction_files(self) -> None:
        self.log.close(self.rng.random() < 0.5)
        self.active_pass = None
        files = self.transaction_files()
        self.old_files += files
        for path, data in self.rng.sample(files, self.rng.randint(0, len(files))):
            self.fs.unlink(path)
            old = self.rng.choice([content for name, content in self.old_files if name == path])
            other = self.rng.choice(self.old_files)[1]
            flipped = data[:-1] + bytes([data[-1] ^ 1])
            if replacement := self.rng.choice((b"", b"", data[: len(data) // 2], flipped, old, old, other)):
                self.fs.open_append(path).append([replacement])
        self.reopen([Candidate(self.model, self.model.end)], survived=True)

    def lose_flushed_tail(self) -> None:
        """On a copy of the machine, remove the end of the flushed log. Recovery must notice (B3)."""
        active = self.log.segments[-1]
        if not (self.log.has_transactions and active.size):
            return
        self.sync()
        path, fs = f"{DIRECTORY}/{active.base_offset:020d}.log", self.fs.fork(self.rng.getrandbits(32))
        fs.kill()
        fs.open_append(path).truncate(self.rng.choice((0, self.rng.randrange(active.size))))
        with suppress(CorruptLog):
            log = Log.open(fs, DIRECTORY, IDENTITY, self.config, self.clock, recovery=RecoveryPoint())
            assert log.report.loss, f"B3: the loss from {log.log_end_offset} to {active.next_offset} was not noticed"

    def fill_disk(self) -> None:
        """Roll, or stop and start, on a nearly full disk."""
        self.fs.limit_space(self.rng.choice((0, 200, 400, 700, 1500)))
        if self.rng.random() < 0.5:
            with suppress(StorageFull):
                self.roll()
            return
        self.log.close(clean=True)
        self.active_pass = None
        self.fs.heal()
        self.reopen([Candidate(self.model, self.model.end)], survived=True)

    # -- checks ---------------------------------------------------------------------------------------------

    def check_follower(self, follower: Log) -> None:
        super().check_follower(follower)
        follower.high_watermark = max(self.model.high_watermark, follower.log_start_offset)
        problem = self.outcome_problem(follower, self.model, self.walk(follower))
        assert not problem, f"on a new follower: {problem}"

    def check(self, model: CompactedModel) -> None:
        super().check(model)
        for header, aborted in self.held:
            with suppress(NotReady):
                assert self.log.is_aborted(header) == aborted, f"T8: the outcome at {header.base_offset} has changed"
        stable = self.log.last_stable_offset
        batches = [h for h, _ in self.walk(self.log).batches if is_transactional_data(h) and h.next_offset <= stable]
        self.held = self.held[-20:] + [(header, self.log.is_aborted(header)) for header in batches[:3] + batches[-3:]]

    def record_problem(
        self, model: CompactedModel, found: LogContents, compacted_to: int, expired: dict[int, bool]
    ) -> str:
        """Check compaction as if aborted and deleted records had never been written."""
        aborted = {batch.base for batch in model.batches if batch.transaction and not batch.transaction.commits}

        def visible(base: int, records: tuple[StoredRecord, ...]) -> tuple[StoredRecord, ...]:
            return () if base in aborted else tuple(record for record in records if record.offset >= model.start)

        written = tuple(b._replace(records=visible(b.base, b.records), offsets=b.end - b.base) for b in model.batches)
        kept = LogContents(tuple((h, visible(h.base_offset, records)) for h, records in found.batches))
        return (
            self.outcome_problem(self.log, model, found)
            or self.marker_problem(model, found, expired)
            or compaction_problem(
                model._replace(batches=written), kept, compacted_to, self.log.tombstone_horizon, expired
            )
        )

    def outcome_problem(self, log: Log, model: CompactedModel, found: LogContents) -> str:
        pending, written = unmarked(model), {batch.base: batch for batch in model.batches}
        highest = log.high_watermark
        for header, records in found.batches:
            base, transaction = header.base_offset, written[header.base_offset].transaction
            if transaction is None or not records:
                continue
            if not is_transactional_data(header):
                if not transaction.commits or transaction not in self.decided:
                    return f"T9: the batch at {base} lost its flag without a commit"
            elif not log.has_transactions:
                return f"T8: the log does not know that the batch at {base} is transactional"
            elif base < log.compacted_to:
                return f"T9: the batch at {base} is still transactional after compaction to {log.compacted_to}"
            elif transaction in pending:
                highest = min(highest, base)
            elif log.is_aborted(header) == transaction.commits:
                return f"T8: the batch at {base} of {transaction} has the wrong outcome"
            else:
                self.hidden += not transaction.commits
        start = log.log_start_offset
        lowest = min([log.high_watermark, *pending.values()])
        if not max(lowest, start) <= log.last_stable_offset <= max(highest, start):
            return f"T7: the last stable offset is {log.last_stable_offset}, not from {lowest} to {highest}"
        return ""

    def marker_problem(self, model: CompactedModel, found: LogContents, expired: dict[int, bool]) -> str:
        markers = {header.base_offset for header, _ in found.batches if is_marker(header)}
        if markers and not self.log.has_transactions:
            return "T8: the log does not know that it has markers"
        for batch in model.batches:
            if not batch.records and batch.base >= model.start and batch.base not in markers:
                self.expired_markers += 1
                if not expired.get(batch.base) or batch.base >= self.log.tombstone_horizon:
                    return f"T9: the marker at {batch.base} is gone early, or above {self.log.tombstone_horizon}"
        return ""
