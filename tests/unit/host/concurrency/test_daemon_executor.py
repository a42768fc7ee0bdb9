"""The loop's worker threads."""

from __future__ import annotations

import threading

import pytest

from flyq.host.concurrency.daemon_executor import DaemonExecutor


def test_results_errors_and_reuse() -> None:
    pool = DaemonExecutor()
    names = set()
    for _ in range(20):
        future = pool.submit(lambda: threading.current_thread().name)
        names.add(future.result(10))
    assert len(names) <= 2  # one is free again, or about to be
    with pytest.raises(ZeroDivisionError):
        pool.submit(lambda: 1 // 0).result(10)
    pool.shutdown()
    assert pool.submit(int, "7").result(10) == 7  # as at the end of the interpreter


def test_at_most_four_at_once_and_none_is_lost() -> None:
    pool, gate, running = DaemonExecutor(), threading.Event(), threading.Semaphore(0)

    def work(number: int) -> int:
        running.release()
        assert gate.wait(10)
        return number

    futures = [pool.submit(work, number) for number in range(10)]
    for _ in range(4):
        assert running.acquire(timeout=10)
    assert not running.acquire(blocking=False)
    cancelled = futures[9].cancel()
    gate.set()
    assert cancelled
    assert [future.result(10) for future in futures[:9]] == list(range(9))


def test_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    empty, prepared, gate, calls = DaemonExecutor(), DaemonExecutor(), threading.Event(), []
    prepared.start_worker()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        futures = [prepared.submit(gate.wait, 10) for _ in range(3)]
        with pytest.raises(RuntimeError):
            empty.submit(calls.append, "refused")
    gate.set()
    assert all(future.result(10) for future in futures)
    empty.submit(calls.append, "later").result(10)
    assert calls == ["later"]
