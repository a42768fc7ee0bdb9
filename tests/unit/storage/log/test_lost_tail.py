"""Recovery distinguishes a torn write from the loss of acknowledged records, and marks the loss first (S4, B3)."""

from __future__ import annotations

import errno
from itertools import accumulate, count

import pytest

from flyq.model.errors import StorageFull
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.files.file_cache import FileCache
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager
from flyq.storage.tools.verify import verify
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash
from tests.unit.storage.log_helpers import IDENTITY, batch, marker, put, transactional

ORDERS = PartitionId(IDENTITY.topic_id, 0)
SEGMENT, BOUND = "/data/orders-0/00000000000000000000.log", "/data/orders-0/flushed-end"
MAGIC_AT = 16
PLAIN = [batch(2), batch(3), batch(1)]
TRANSACTIONS = [transactional(1, b"aborted"), marker(1, commit=False), transactional(1, b"open", sequence=1)]


def start(fs: SimFileSystem) -> LogManager:
    logs = LogManager(fs, "/data", IDENTITY.cluster_id, ManualClock(), FileCache())
    logs.lock()
    assert not logs.open_logs({ORDERS: ("orders", TopicConfig())}, threads=1).damaged
    return logs


def written(batches: list[bytearray]) -> tuple[SimFileSystem, Log]:
    """Return a running machine whose log has flushed the batches, all after its recovery point."""
    fs = SimFileSystem()
    log = start(fs).create(IDENTITY, TopicConfig())
    log.begin_epoch(1)
    put(log, *batches)
    log.mark_flushed(log.sync())
    return fs, log


def killed(fs: SimFileSystem, contents: bytes) -> SimFileSystem:
    """Return a copy of the machine in which the broker is dead and the segment has these contents."""
    fs = fs.fork(0)
    fs.kill()
    file = fs.open_append(SEGMENT)
    file.truncate(0)
    file.append([contents])
    file.sync()
    return fs


def flipped(data: bytes, position: int, mask: int = 1) -> bytes:
    return data[:position] + bytes([data[position] ^ mask]) + data[position + 1 :]


def is_lossy(fs: SimFileSystem) -> bool:
    return ORDERS in start(fs).incarnation_tracker.lossy.partitions


@pytest.mark.slow
@pytest.mark.parametrize("batches", [PLAIN, TRANSACTIONS], ids=["plain", "transactions"])
@pytest.mark.parametrize("power_cut", [False, True])
def test_verify_fails_exactly_if_recovery_reports_a_loss(batches: list[bytearray], power_cut: bool) -> None:
    fs, log = written(batches)
    fs.sync_all("/data")
    put(log, batch())
    data, results = fs.read_bytes(SEGMENT), set()
    for at in [*range(0, len(data), 7), *accumulate(map(len, batches))]:
        for contents in (data[:at], data[:at].ljust(len(data), b"\0"), flipped(data, at, 0x80)):
            damaged = killed(fs, contents)
            if power_cut:
                damaged.crash("keep")
            kinds = {problem.kind for problem in verify(damaged, "/data/orders-0")}
            results.add(lossy := is_lossy(damaged))
            # A wrong leader epoch always fails verification, even where a power failure excuses it in recovery.
            assert bool(kinds - {"tail"}) == lossy or (power_cut and "epoch" in kinds), (at, kinds)
    assert results == {False, True}


@pytest.mark.slow
@pytest.mark.parametrize("batches", [PLAIN, TRANSACTIONS], ids=["plain", "transactions"])
@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_every_damaged_byte_is_a_loss(batches: list[bytearray], mask: int) -> None:
    fs, _ = written(batches)
    fs.unlink(BOUND)  # the contents of the tail are enough
    data, starts = fs.read_bytes(SEGMENT), [0, *accumulate(map(len, batches))]
    for position in range(len(data)):
        if mask == 1 and position - MAGIC_AT in starts:
            continue  # the other valid format: nothing is truncated, and readers get an error for the body
        assert is_lossy(killed(fs, flipped(data, position, mask))), position


@pytest.mark.slow
def test_a_write_that_is_cut_at_any_byte_is_no_loss() -> None:
    fs, log = written(TRANSACTIONS)
    flushed = log.size_bytes
    put(log, marker(1, commit=True), *PLAIN)
    data = fs.read_bytes(SEGMENT)
    for size in range(flushed, len(data) + 1):
        assert not is_lossy(killed(fs, data[:size])), size


def test_a_damaged_length_is_found_before_a_torn_write() -> None:
    fs, _ = written(PLAIN)
    data, last = fs.read_bytes(SEGMENT), len(PLAIN[0]) + len(PLAIN[1])
    for size in range(last, last + 20):
        assert is_lossy(killed(fs, flipped(data, len(PLAIN[0]) + 9)[:size])), size


@pytest.mark.slow
@pytest.mark.parametrize("power_cut", [False, True])
def test_a_flushed_tail_with_transactions_cannot_vanish(power_cut: bool) -> None:
    fs, _ = written(TRANSACTIONS)
    data = fs.read_bytes(SEGMENT)
    for size in range(len(data)):
        for contents in {data[:size], data[:size].ljust(len(data), b"\0")} - {data}:
            damaged = killed(fs, contents)
            if power_cut:
                damaged.crash("keep")
            assert is_lossy(damaged), size


def test_zeros_are_a_loss_unless_the_power_failed() -> None:
    fs, _ = written([batch(1, 600)] * 3)
    data = fs.read_bytes(SEGMENT)
    for contents in (data[:700].ljust(len(data), b"\0"), data[:700] + bytes(324) + data[1024:]):
        assert is_lossy(killed(fs, contents))
        rebooted = killed(fs, contents)
        rebooted.crash("keep")
        assert not is_lossy(rebooted)


@pytest.mark.parametrize("spill", range(8))
def test_a_skipped_sector_may_end_in_the_zeros_of_the_next_base_offset(spill: int) -> None:
    first = batch(1, 1024 - spill - (len(batch(1, 900)) - 900))
    assert len(first) == 1024 - spill
    fs, _ = written([first, batch()])
    data = fs.read_bytes(SEGMENT)
    for contents, lossy in ((data[:512] + bytes(512) + data[1024:], False), (flipped(data, 600), True)):
        rebooted = killed(fs, contents)
        rebooted.crash("keep")
        assert is_lossy(rebooted) == lossy


def test_a_power_failure_does_not_explain_a_changed_byte_between_intact_batches() -> None:
    fs, _ = written(PLAIN)
    damaged = killed(fs, flipped(fs.read_bytes(SEGMENT), len(PLAIN[0]) + 70))
    damaged.crash("keep")
    assert is_lossy(damaged)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flipped", "cut", "torn by a power failure"])
@pytest.mark.parametrize("power_cut", [False, True])
def test_a_crash_during_recovery_does_not_change_the_result(damage: str, power_cut: bool) -> None:
    fs, _ = written(TRANSACTIONS)
    fs.sync_all("/data")
    data, torn = fs.read_bytes(SEGMENT), damage.startswith("torn")
    contents = {"flipped": flipped(data, len(data) - 1), "cut": data[: -len(TRANSACTIONS[-1])]}
    for operation in count(1):
        damaged = killed(fs, contents.get(damage, data + bytes(100)))
        if torn:
            damaged.crash("keep")
        damaged.crash_at(operation)
        try:
            start(damaged)
        except SimulatedCrash:
            damaged.crash() if power_cut else damaged.kill()
            assert is_lossy(damaged) != torn, operation
        else:
            break
    assert operation > 10


def test_a_power_failure_explains_nothing_once_the_logs_are_recovered() -> None:
    fs, _ = written(PLAIN)
    fs.crash()
    log = start(fs).logs[ORDERS]
    put(log, batch())
    log.sync()
    assert is_lossy(killed(fs, flipped(fs.read_bytes(SEGMENT), log.size_bytes - 1)))


def test_the_tail_stays_until_the_loss_can_be_recorded() -> None:
    fs, _ = written(PLAIN)
    contents = flipped(fs.read_bytes(SEGMENT), fs.file_size(SEGMENT) - 1)
    fs = killed(fs, contents)
    logs = LogManager(fs, "/data", IDENTITY.cluster_id, ManualClock(), FileCache())
    logs.lock()
    fs.limit_space(0)
    with pytest.raises(StorageFull):
        logs.open_logs({ORDERS: ("orders", TopicConfig())}, threads=1)
    assert fs.read_bytes(SEGMENT) == contents


def test_a_loss_is_reported_once() -> None:
    fs, _ = written(TRANSACTIONS)
    fs = killed(fs, b"")
    logs = start(fs)
    assert "was flushed up to offset 3" in logs.logs[ORDERS].report.loss
    logs.clear_lossy()
    fs.crash("lose")
    assert not is_lossy(fs)


@pytest.mark.parametrize("change", ["truncate", "reset"])
def test_records_that_were_removed_on_purpose_are_no_loss(change: str) -> None:
    fs, log = written(TRANSACTIONS)
    log.truncate_to(1) if change == "truncate" else log.reset_to(1)
    fs.kill()
    assert not is_lossy(fs)


def test_a_damaged_bound_is_ignored() -> None:
    fs, _ = written(TRANSACTIONS)
    for position in range(fs.file_size(BOUND)):
        damaged = killed(fs, fs.read_bytes(SEGMENT))
        damaged.flip_bit(BOUND, position)
        assert not is_lossy(damaged)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_flush_succeeds_if_the_bound_cannot_be_written(code: int) -> None:
    fs, log = written(TRANSACTIONS)
    put(log, marker(1, commit=True))
    fs.fail("overwrite", error=code)
    assert log.sync() == 4


def test_a_log_without_transactions_writes_no_bound() -> None:
    assert not written(PLAIN)[0].exists(BOUND)
