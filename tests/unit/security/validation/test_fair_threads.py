"""The fair thread pool: round-robin scheduling, errors and shutdown."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import wait

import pytest

from flyq.security.validation.fair_threads import FairThreads


@pytest.fixture
def threads() -> Iterator[FairThreads]:
    made = FairThreads(2, "test")
    yield made
    made.close()


def test_owners_take_turns(threads: FairThreads) -> None:
    held, gate, done = threading.Event(), threading.Event(), list[str]()
    try:
        for owner, event in (("x", held), ("y", gate)):
            threads.executor_for(owner).submit(event.wait, 30)
        work = [
            threads.executor_for(name[0]).submit(done.append, name) for name in ("a0", "a1", "a2", "b0", "b1", "c0")
        ]
        gate.set()
        wait(work, 30)
        assert done == ["a0", "b0", "c0", "a1", "b1", "a2"]
    finally:
        held.set()


def test_an_error_reaches_the_caller_and_the_thread_continues(threads: FairThreads) -> None:
    with pytest.raises(ValueError, match="invalid literal"):
        threads.executor_for("a").submit(int, "x").result(30)
    assert threads.executor_for("a").submit(int, "7").result(30) == 7


def test_queued_work_is_cancelled_on_close(threads: FairThreads) -> None:
    begun, held = threading.Event(), threading.Event()

    def hold() -> bool:
        begun.set()
        return held.wait(30)

    first = threads.executor_for("a").submit(hold)
    assert begun.wait(30)
    second = threads.executor_for("a").submit(int)
    threads.close()
    assert second.cancelled() and not first.done()
    held.set()
    assert first.result(30)
    with pytest.raises(RuntimeError):
        threads.executor_for("a").submit(int)
    assert not threads._queues
