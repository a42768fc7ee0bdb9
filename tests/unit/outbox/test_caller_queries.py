"""The queries of `publish_pending` run in its caller's thread, and its work ends with the call."""

import asyncio
import threading

import pytest

import flyq
from flyq.outbox.caller_queries import CallerQueries
from flyq.sync.background import current
from flyq.sync.connection import Connection
from tests.support.timeouts import HANG_SECONDS


def run(work):
    CallerQueries(Connection(current(), lambda: flyq.connect("127.0.0.1:1")), work).run("the work")


def test_results_and_errors_reach_the_work():
    async def work(call):
        assert await call(threading.get_ident) == caller != threading.get_ident()
        with pytest.raises(ValueError, match="invalid literal"):
            await call(int, "x")
        raise LookupError("the work's own error")

    caller = threading.get_ident()
    with pytest.raises(LookupError, match="own error"):
        run(work)


def interrupt():
    raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("query", "seconds", "error"), [(interrupt, HANG_SECONDS, KeyboardInterrupt), (int, 0, TimeoutError)]
)
def test_a_call_that_ends_cancels_its_work(query, seconds, error):
    async def work(call):
        try:
            await call(query)
            await asyncio.Event().wait()
        finally:
            ended.set()

    ended = threading.Event()
    with pytest.raises(error), flyq.sync.timeout(seconds):
        run(work)
    assert ended.wait(HANG_SECONDS)
