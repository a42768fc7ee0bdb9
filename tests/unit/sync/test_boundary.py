"""A thread's blocking call into the event loop: results, timeouts and races with cancellation."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest

from flyq.model import errors as e
from flyq.sync import background, timeout
from flyq.sync.boundary import Call
from flyq.sync.deadline import seconds_left
from tests.support.timeouts import HANG_SECONDS


def call(function, give_back=None):
    return Call(background.current(), function, "the test", lambda text: f"{text}; last error: none", give_back)


def turn():
    call(partial(asyncio.sleep, 0)).run()


def test_results_and_errors() -> None:
    async def fail() -> None:
        raise ValueError("as it is")

    assert call(partial(asyncio.sleep, 0, "result")).get() == "result"
    with pytest.raises(ValueError, match="as it is"):
        call(fail).run()


def test_a_timed_out_call_is_cancelled() -> None:
    cancelled = threading.Event()

    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    assert call(wait).run(0.01) is False
    assert cancelled.wait(HANG_SECONDS)
    with pytest.raises(TimeoutError, match=r"the test exceeded .*; last error: none"), timeout(0.01):
        call(partial(asyncio.sleep, 600)).run()


def test_a_result_at_the_deadline_counts(monkeypatch) -> None:
    monkeypatch.setattr("flyq.sync.boundary._CANCEL_SECONDS", HANG_SECONDS)

    async def ignores_cancellation() -> str:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return "done all the same"
        return "never"

    async def at_once() -> str:
        return "just in time"

    with timeout(0):
        assert call(ignores_cancellation).get() == "done all the same"
        assert call(at_once).get() == "just in time"


def test_the_caller_enforces_its_deadline_and_the_late_result_is_given_back() -> None:
    blocked, resume, unwanted = threading.Event(), threading.Event(), []

    async def poll() -> str:
        blocked.set()
        resume.wait()  # as a slow deserializer does
        return "records"

    try:
        while not blocked.is_set():  # an overloaded loop may not have started it
            with pytest.raises(TimeoutError), timeout(0.05):
                call(poll, unwanted.append).run()
    finally:
        resume.set()
    turn()
    assert unwanted == ["records"]


@pytest.mark.parametrize("is_taken", [True, False])
def test_the_threads_next_call_takes_back_an_untaken_result(is_taken: bool) -> None:
    unwanted = []
    read = call(partial(asyncio.sleep, 0, "records"), unwanted.append)
    read.run()
    other = threading.Thread(target=turn)
    other.start()
    other.join()
    assert read.result == ["records"]
    if is_taken:
        del read.result[0]
    turn()
    assert (read.result, unwanted) == ([], [] if is_taken else ["records"])
    assert read not in background.current().offered


def test_limits_are_nested() -> None:
    assert seconds_left() == -1
    assert seconds_left(3) == 3
    with timeout(60):
        assert 59 < seconds_left() <= 60
        with timeout(10):
            assert 9 < seconds_left(30) <= 10
        with timeout(1000):
            assert 59 < seconds_left() <= 60
        assert seconds_left(2) == 2
        with timeout(0):
            assert seconds_left() == 0
    assert seconds_left() == -1


def test_the_loop_thread_itself_may_not_wait() -> None:
    async def wait() -> None:
        turn()

    with pytest.raises(e.UsageError, match="background thread"):
        call(wait).run()


def test_one_loop_per_process() -> None:
    assert background.current() is background.current()
