"""Group commit: which flushes share a sync, and the effect of a failed sync."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue

import pytest

from flyq.model.errors import LogClosed, StorageFailed
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.flusher import WRITE_BACK_THRESHOLD, Flusher
from flyq.storage.log.log import Log as StoredLog
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.support.waiting import block_until

WAIT = 10.0


class Log:
    """A log whose sync stops at a gate while that is shut."""

    def __init__(self, gate: threading.Event) -> None:
        self.log_end_offset = 0
        self.gate = gate
        self.entered = threading.Semaphore(0)
        self.syncs = 0
        self.error: Exception | None = None

    def sync(self) -> int:
        end = self.log_end_offset
        self.syncs += 1
        self.entered.release()
        assert self.gate.wait(WAIT)
        if self.error is not None:
            raise self.error
        return end


@pytest.fixture
def gate() -> threading.Event:
    return threading.Event()


@pytest.fixture
def fs() -> SimFileSystem:
    fs = SimFileSystem()
    fs.make_dirs("/data")
    return fs


@pytest.fixture
def failures() -> SimpleQueue[StorageFailed]:
    return SimpleQueue()


@pytest.fixture
def make(
    fs: SimFileSystem, gate: threading.Event, failures: SimpleQueue[StorageFailed]
) -> Iterator[Callable[[int], Flusher]]:
    made: list[Flusher] = []

    def build(threads: int) -> Flusher:
        made.append(Flusher(fs, "/data", threads, failures.put))
        return made[-1]

    yield build
    gate.set()
    for flusher in made:
        flusher.close()


def test_requests_during_a_sync_share_the_next_one(make: Callable[[int], Flusher], gate: threading.Event) -> None:
    flusher, log = make(2), Log(gate)
    ends: SimpleQueue[tuple[str, int]] = SimpleQueue()
    log.log_end_offset = 10
    flusher.submit(log, lambda end: ends.put(("first", end)))
    assert log.entered.acquire(timeout=WAIT)
    for name in ("second", "third", "fourth"):
        log.log_end_offset += 10
        flusher.submit(log, lambda end, name=name: ends.put((name, end)))  # type: ignore[misc]
    gate.set()
    reported = [ends.get(timeout=WAIT) for _ in range(4)]
    assert reported == [("first", 10), ("second", 40), ("third", 40), ("fourth", 40)]
    assert log.syncs == 2


def test_consecutive_syncs_use_one_thread(make, gate) -> None:
    flusher, log = make(4), Log(gate)
    gate.set()
    threads = SimpleQueue()
    for _ in range(8):
        block_until(lambda: len(flusher._idle) == 4, pause=0.001)
        flusher.submit(log, lambda end: threads.put(threading.get_ident()))
    assert len({threads.get(timeout=WAIT) for _ in range(8)}) == 1


def test_two_logs_are_synced_concurrently(make: Callable[[int], Flusher], gate: threading.Event) -> None:
    flusher, logs = make(2), [Log(gate), Log(gate)]
    ends: SimpleQueue[int] = SimpleQueue()
    for log in logs:
        flusher.submit(log, ends.put)
    for log in logs:
        assert log.entered.acquire(timeout=WAIT)  # both are inside at once
    gate.set()
    assert [ends.get(timeout=WAIT) for _ in logs] == [0, 0]


def test_many_dirty_logs_share_one_write_back_and_are_each_synced(
    make: Callable[[int], Flusher], gate: threading.Event, fs: SimFileSystem
) -> None:
    flusher, first = make(1), Log(gate)
    flusher.submit(first, lambda end: None)
    assert first.entered.acquire(timeout=WAIT)
    many = [Log(gate) for _ in range(WRITE_BACK_THRESHOLD)]
    ends: SimpleQueue[int] = SimpleQueue()
    for i, log in enumerate(many):
        log.log_end_offset = i
        flusher.submit(log, ends.put)
    gate.set()
    assert [ends.get(timeout=WAIT) for _ in many] == list(range(WRITE_BACK_THRESHOLD))
    assert fs.counts["write_back"] == 1
    assert [log.syncs for log in many] == [1] * WRITE_BACK_THRESHOLD


def test_a_write_error_that_syncfs_misses_is_not_acknowledged(
    make: Callable[[int], Flusher], gate: threading.Event, failures: SimpleQueue[StorageFailed], fs: SimFileSystem
) -> None:
    flusher, first = make(1), Log(gate)
    flusher.submit(first, lambda end: None)
    assert first.entered.acquire(timeout=WAIT)
    acknowledged: list[int] = []
    for number in range(WRITE_BACK_THRESHOLD):
        log = Log(gate)
        log.log_end_offset = number
        log.error = StorageFailed("I/O error") if number == 3 else None
        flusher.submit(log, acknowledged.append)
    gate.set()
    assert failures.get(timeout=WAIT).message == "I/O error"
    flusher.close()
    assert fs.counts["write_back"] == 1
    assert acknowledged == [0, 1, 2]


def test_a_log_closed_among_many_is_left_out(make: Callable[[int], Flusher], gate: threading.Event) -> None:
    flusher, first = make(1), Log(gate)
    flusher.submit(first, lambda end: None)
    assert first.entered.acquire(timeout=WAIT)
    many = [Log(gate) for _ in range(WRITE_BACK_THRESHOLD)]
    many[0].error = LogClosed("deleted")
    ends: SimpleQueue[int] = SimpleQueue()
    for i, log in enumerate(many):
        log.log_end_offset = i
        flusher.submit(log, ends.put)
    gate.set()
    assert [ends.get(timeout=WAIT) for _ in many[1:]] == list(range(1, WRITE_BACK_THRESHOLD))
    flusher.close()
    assert ends.empty() and flusher.failure is None


def test_real_logs_are_flushed_together(fs: SimFileSystem, make: Callable[[int], Flusher]) -> None:
    """Many logs, one sync of the filesystem; a power cut then takes nothing, and their files may be closed."""
    cache = FileCache(WRITE_BACK_THRESHOLD)
    logs = [real_log(fs, n, cache) for n in range(WRITE_BACK_THRESHOLD)]
    hold, entered = threading.Event(), threading.Semaphore(0)

    def wait(kind: str, path: str) -> None:
        if kind == "sync" and "orders-0/" in path:
            entered.release()
            assert hold.wait(WAIT)

    fs.on_operation = wait
    flusher = make(1)
    ends: SimpleQueue[int] = SimpleQueue()
    flusher.submit(logs[0], lambda end: None)
    assert entered.acquire(timeout=WAIT)
    for log in logs:
        flusher.submit(log, ends.put)
    hold.set()
    assert [ends.get(timeout=WAIT) for _ in logs] == [1] * WRITE_BACK_THRESHOLD
    flusher.close()
    assert fs.counts["write_back"] == 1
    real_log(fs, 99, cache)  # opening one more closes one that is clean now
    assert len(cache) == 2 * WRITE_BACK_THRESHOLD  # cached files and files open for appending
    fs.crash("lose")
    again = StoredLog.open(
        fs, logs[5].directory, logs[5].identity, TopicConfig(), ManualClock(), recovery=RecoveryPoint()
    )
    assert again.log_end_offset == 1


def real_log(fs: SimFileSystem, number: int, cache: FileCache) -> StoredLog:
    """A log with one unflushed record."""
    identity = PartitionIdentity("c1", 5, "orders", number)
    log = StoredLog.create(fs, f"/data/{identity.directory_name}", identity, TopicConfig(), ManualClock(), cache=cache)
    log.begin_epoch(1)
    data = build_batch([Message(b"x")], now_ms=1000)
    log.prepare_append(len(data), 1000)
    log.append(data, list(iter_headers(data)), 1, 1000)
    return log


def test_a_few_dirty_logs_are_synced_alone(
    make: Callable[[int], Flusher], gate: threading.Event, fs: SimFileSystem
) -> None:
    flusher, first = make(1), Log(gate)
    flusher.submit(first, lambda end: None)
    assert first.entered.acquire(timeout=WAIT)
    few = [Log(gate) for _ in range(WRITE_BACK_THRESHOLD - 1)]
    ends: SimpleQueue[int] = SimpleQueue()
    for log in few:
        flusher.submit(log, ends.put)
    gate.set()
    for _ in few:
        ends.get(timeout=WAIT)
    assert fs.counts["write_back"] == 0
    assert [log.syncs for log in few] == [1] * len(few)


@pytest.mark.parametrize("error", [StorageFailed("the disk is gone"), OSError(5, "I/O error")])
def test_a_failed_sync_is_reported_once_and_ends_everything(
    make: Callable[[int], Flusher], gate: threading.Event, failures: SimpleQueue[StorageFailed], error: Exception
) -> None:
    """S3."""
    flusher, bad, other = make(1), Log(gate), Log(gate)
    ends: SimpleQueue[int] = SimpleQueue()
    bad.error = error
    flusher.submit(bad, ends.put)
    assert bad.entered.acquire(timeout=WAIT)
    flusher.submit(bad, ends.put)
    flusher.submit(other, ends.put)
    gate.set()
    failure = failures.get(timeout=WAIT)
    assert str(error.args[-1]) in failure.message
    assert flusher.failure is failure
    with pytest.raises(StorageFailed):
        flusher.submit(other, ends.put)
    flusher.close()
    assert bad.syncs == 1 and other.syncs == 0  # never retried, nothing else tried
    assert ends.empty() and failures.empty()


def test_a_failed_sync_of_the_filesystem_ends_everything(
    make: Callable[[int], Flusher], gate: threading.Event, failures: SimpleQueue[StorageFailed], fs: SimFileSystem
) -> None:
    flusher, first = make(1), Log(gate)
    fs.fail("write_back")
    flusher.submit(first, lambda end: None)
    assert first.entered.acquire(timeout=WAIT)
    ends: SimpleQueue[int] = SimpleQueue()
    for _ in range(WRITE_BACK_THRESHOLD):
        flusher.submit(Log(gate), ends.put)
    gate.set()
    assert "/data" in failures.get(timeout=WAIT).message
    flusher.close()
    assert ends.empty()


def test_a_log_closed_meanwhile_is_no_failure(
    make: Callable[[int], Flusher], gate: threading.Event, failures: SimpleQueue[StorageFailed]
) -> None:
    flusher, closed, other = make(1), Log(gate), Log(gate)
    closed.error = LogClosed("deleted")
    gate.set()
    ends: SimpleQueue[int] = SimpleQueue()
    flusher.submit(closed, ends.put)
    flusher.submit(other, ends.put)
    assert ends.get(timeout=WAIT) == 0
    assert closed.syncs == 1
    assert failures.empty() and ends.empty()


def test_an_unexpected_error_is_a_failure_too(
    make: Callable[[int], Flusher], gate: threading.Event, failures: SimpleQueue[StorageFailed]
) -> None:
    flusher, log = make(1), Log(gate)
    log.error = ZeroDivisionError("a bug")
    gate.set()
    flusher.submit(log, lambda end: None)
    assert "a bug" in failures.get(timeout=WAIT).message


def test_closing_completes_submitted_requests(make: Callable[[int], Flusher], gate: threading.Event) -> None:
    flusher, log = make(2), Log(gate)
    ends: SimpleQueue[int] = SimpleQueue()
    flusher.submit(log, ends.put)
    assert log.entered.acquire(timeout=WAIT)
    flusher.submit(log, ends.put)
    gate.set()
    flusher.close()
    flusher.close()
    assert [ends.get(timeout=WAIT) for _ in range(2)] == [0, 0]
    with pytest.raises(LogClosed):
        flusher.submit(log, ends.put)


def test_a_burst_of_submits_all_complete(make: Callable[[int], Flusher], gate: threading.Event) -> None:
    """Every callback runs once, with an end at or beyond what its log held when it was submitted."""
    gate.set()
    flusher, logs = make(4), [Log(gate) for _ in range(40)]
    results: SimpleQueue[tuple[int, int]] = SimpleQueue()

    def writer(own_logs: list[Log]) -> None:
        for _ in range(50):
            for log in own_logs:
                log.log_end_offset += 1
                flusher.submit(log, lambda end, wanted=log.log_end_offset: results.put((wanted, end)))  # type: ignore[misc]

    writers = [threading.Thread(target=writer, args=(logs[i::4],)) for i in range(4)]
    for thread in writers:
        thread.start()
    for thread in writers:
        thread.join()
    flusher.close()
    got = [results.get_nowait() for _ in range(40 * 50)]
    assert all(end >= wanted for wanted, end in got)
    assert results.empty()
