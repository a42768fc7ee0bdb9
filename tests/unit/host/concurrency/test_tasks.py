"""Background loops are restarted or stopped after a failure, which is logged and counted."""

import asyncio

import pytest

from flyq.host.concurrency import tasks
from flyq.host.concurrency.tasks import TaskFailures, start_loop, task_failures


async def test_restarts_back_off_up_to_a_limit(monkeypatch, caplog):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    async def run(failures):
        if len(pauses) < failures:
            raise MemoryError

    monkeypatch.setattr(asyncio, "sleep", sleep)
    await start_loop("loop", run, 9)
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10, 10]
    assert task_failures().repeated(asyncio.get_running_loop().time()) == {"loop": "MemoryError"}
    assert "the background task loop failed (restarting)" in caplog.text


async def test_awaiting_a_cancelled_future_is_a_failure():
    future, errors = asyncio.Future(), []
    future.cancel()
    await start_loop("loop", lambda: future, on_failure=errors.append)
    assert [type(error.__cause__) for error in errors] == [asyncio.CancelledError]


@pytest.mark.parametrize("cleanup_fails", [False, True])
async def test_a_cancelled_loop_is_not_restarted(caplog, cleanup_fails):
    starts = []

    async def run():
        starts.append(None)
        try:
            await asyncio.Future()
        finally:
            assert not cleanup_fails

    task = start_loop("loop", run)
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=10)
    assert task.done() and len(starts) == 1
    assert ("failed (stopping)" in caplog.text) == cleanup_fails


def test_only_recent_repeated_failures_are_reported():
    failures = TaskFailures()
    for now in (0, 400, 800):
        failures.record("loop", "KeyError", now)
        assert not failures.repeated(now)
    failures.record("loop", "OSError", 900)
    assert failures.repeated(900) == {"loop": "OSError"}
    assert not failures.repeated(400 + tasks.WINDOW_SECONDS)


def test_a_failing_timer_does_not_flood_the_log():
    failures = TaskFailures()
    assert [now for now in range(25) if failures.record("timer", "KeyError", now)] == [0, 1, 2, 12, 22]
    assert failures.record("timer", "OSError", 25)
