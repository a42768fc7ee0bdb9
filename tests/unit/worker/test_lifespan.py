"""A lifespan is entered before the handlers and left after them, and its failures name the option."""

import asyncio
import inspect
import os
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext

import pytest

from flyq import Retry
from flyq.model.errors import FlyqError, NotAvailable, UsageError
from flyq.worker import lifespan as module


@pytest.fixture
def loop():
    with closing(asyncio.new_event_loop()) as loop:
        yield loop


@pytest.fixture
def load(monkeypatch):
    def load(found):
        monkeypatch.setattr(module, "import_object", lambda option, reference: found)
        return module.Lifespan("app:life", Retry())

    return load


def plain(events, fails=""):
    @contextmanager
    def life():
        if fails == "enter":
            raise OSError("no database")
        yield "pool"
        events.append("left")
        if fails == "exit":
            raise OSError("no database")

    return life


def asynchronous(events, fails=""):
    @asynccontextmanager
    async def life():
        with plain(events, fails)() as state:
            yield state

    return life


both_kinds = pytest.mark.parametrize("kind", [plain, asynchronous])


@both_kinds
def test_handlers_get_the_state(load, loop, kind):
    async def handle(record, state):
        return record, state

    lifespan = load(kind(events := []))
    with lifespan.entered(loop, pytest.fail):
        assert lifespan.bind(lambda record, state: (record, state), is_async=False)(1) == (1, "pool")
        assert loop.run_until_complete(lifespan.bind(handle, is_async=True)(2)) == (2, "pool")
        assert events == []
    assert events == ["left"]


def test_a_coroutine_function_stays_one(load):
    assert inspect.iscoroutinefunction(load(nullcontext).bind(asyncio.sleep, is_async=True))


def test_a_context_manager_needs_no_function(load, loop):
    lifespan = load(nullcontext("pool"))
    with lifespan.entered(loop, pytest.fail):
        assert lifespan.state == "pool"


def test_another_object_is_refused_when_it_is_imported(load):
    with pytest.raises(UsageError, match="app:life is neither a context manager nor a function"):
        load(5)


def test_a_function_that_returns_no_context_manager_is_refused(load, loop):
    coroutine = asyncio.sleep(0)
    for result in (5, coroutine):
        lifespan = load(lambda result=result: result)
        with pytest.raises(UsageError, match="not a context manager"), lifespan.entered(loop, pytest.fail):
            pass
    assert coroutine.cr_frame is None, "Python would warn that it was never awaited"


@both_kinds
@pytest.mark.parametrize(("fails", "when"), [("enter", "at"), ("exit", "after")])
def test_a_failure_is_reported_with_its_cause(load, loop, kind, fails, when):
    lifespan = load(kind([], fails))
    with pytest.raises(FlyqError, match=f"failed {when} start-up: .*no database"), lifespan.entered(loop, pytest.fail):
        pass


@both_kinds
@pytest.mark.parametrize("fails", ["", "exit"])
def test_an_error_of_the_worker_is_raised_after_the_exit(load, loop, kind, fails):
    with pytest.raises(NotAvailable), load(kind(events := [], fails)).entered(loop, pytest.fail):
        raise NotAvailable
    assert events == ["left"]


def test_a_failed_exit_is_reported_although_the_worker_was_told_to_stop(load, loop):
    with pytest.raises(FlyqError, match="after start-up"), load(plain([], "exit")).entered(loop, pytest.fail):
        raise SystemExit(0)


def test_a_fork_does_not_leave_the_lifespan_of_its_parent(load, loop, monkeypatch):
    with monkeypatch.context() as patch, load(plain(events := [])).entered(loop, pytest.fail):
        patch.setattr(os, "getpid", lambda: -1)
    assert events == []


def test_a_failed_task_interrupts_the_worker(load, loop):
    interrupted = asyncio.Event()

    async def fail():
        await may_fail.wait()
        raise OSError("no database")

    @asynccontextmanager
    async def life():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            yield

    may_fail = asyncio.Event()
    with pytest.raises(FlyqError, match="after start-up"), load(life).entered(loop, interrupted.set):
        may_fail.set()
        loop.run_until_complete(interrupted.wait())
