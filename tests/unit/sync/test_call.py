"""A thread's blocking call into the event loop: results, timeouts and races with cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from flyq.model import errors as e
from flyq.sync import background, timeout
from flyq.sync.background import Background
from flyq.sync.call import Call
from flyq.sync.deadline import seconds_left


@pytest.fixture
def loop_thread() -> Iterator[Background]:
    """One of its own, ended afterwards."""
    own = Background()
    yield own
    own.shut_down()
    assert not own._thread.is_alive()
    with pytest.raises(e.ClientClosed):
        own.run(asyncio.sleep, 0)
    with pytest.raises(e.ClientClosed):
        own.call_soon(lambda: None)


def test_results_and_errors(loop_thread: Background) -> None:
    async def fail() -> None:
        raise ValueError("as it is")

    assert loop_thread.run(asyncio.sleep, 0, "result") == "result"
    assert loop_thread.run_function(max, 1, 2) == 2
    with pytest.raises(ValueError, match="as it is"):
        loop_thread.run(fail)


def test_a_timed_out_call_is_cancelled(loop_thread: Background) -> None:
    ended: list[str] = []

    async def wait() -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            ended.append("cancelled")
            raise

    with pytest.raises(TimeoutError), timeout(0.05):
        loop_thread.run(wait)
    assert ended == ["cancelled"]


def test_a_result_at_the_deadline_counts(loop_thread: Background) -> None:
    """The cancellation comes while the call ends well."""

    async def ignores_cancellation() -> str:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            return "done all the same"
        return "never"

    unwanted: list[str] = []
    with pytest.raises(TimeoutError), timeout(0.05):
        loop_thread.run_cancellable(ignores_cancellation, unwanted.append)
    assert unwanted == ["done all the same"]  # returned, since the caller sees the call fail

    late = Call(ignores_cancellation)
    late._result.append("there")
    late._done.release()
    assert late.wait(loop_thread.call_soon) == "there"
    with timeout(0):
        over = Call(lambda: asyncio.sleep(0, "just in time"))
        loop_thread.call_soon(over.begin)
        for _ in range(3):
            _turn(loop_thread)
        assert over.wait(loop_thread.call_soon) == "just in time"


def test_a_result_behind_a_blocked_loop_is_given_back(loop_thread: Background, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another client's callback or deserializer blocks the loop between the end of the call and its report."""
    monkeypatch.setattr("flyq.sync.call._GRACE_SECONDS", 0)
    blocked, resume = threading.Event(), threading.Event()

    def block() -> None:
        blocked.set()
        resume.wait()

    async def poll() -> str:
        asyncio.get_running_loop().call_soon(block)
        return "records"

    unwanted: list[str] = []
    call = Call(poll, unwanted.append)
    loop_thread.call_soon(call.begin)
    blocked.wait()
    try:
        with pytest.raises(TimeoutError), timeout(0):
            call.wait(loop_thread.call_soon)
    finally:
        resume.set()
    _turn(loop_thread)
    assert unwanted == ["records"]


def _turn(loop_thread: Background) -> None:
    """A turn of the loop."""
    call = Call(lambda: asyncio.sleep(0))
    loop_thread.call_soon(call.begin)
    assert call._done.acquire(timeout=10)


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


def test_the_loop_thread_itself_may_not_wait(loop_thread: Background) -> None:
    def wait() -> None:
        loop_thread.run(asyncio.sleep, 0)

    with pytest.raises(e.UsageError, match=r"flyq\.connect"):
        loop_thread.run_function(wait)


def test_one_loop_per_process() -> None:
    assert background.current() is background.current()
