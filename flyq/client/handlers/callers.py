"""Calls a handler in an application's executor. See also `thread_caller.py` and `child_pool.py`."""

from __future__ import annotations

import asyncio
import inspect
import os
import pickle
import traceback
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from flyq.client.handlers.call import Call, Caller, current_call
from flyq.client.handlers.failure import ExecutorFailed, Failed, assess, describe
from flyq.client.handlers.frameworks.contexts import CallerContext, run_with
from flyq.client.handlers.settings import RunSettings
from flyq.client.producer.failures.misuse import stop_current_run
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host.console.standard_streams import flush_standard_streams


def exit_fork(error: BaseException | None) -> NoReturn:
    """End a fork that has left the handler, as by `sys.exit()`. It would otherwise continue as a second worker."""
    code = error.code if isinstance(error, SystemExit) else int(error is not None)
    try:
        if error is not None and not isinstance(error, SystemExit):
            traceback.print_exception(error)
        flush_standard_streams()
    finally:
        os._exit(code & 255 if isinstance(code, int) else int(code is not None))


def executor_caller(handler: Callable[..., Any], settings: RunSettings, spans: AttemptSpans) -> Caller:
    """Call a plain function in an executor that may pickle it."""

    async def call_handler(call: Call) -> Any:
        assert settings.executor is not None
        record = call.record if settings.deserializer is None else settings.deserializer.deserialize(call.record)
        portable = Call(record if settings.batching is None else call.record, call.number, call.limit)
        caller = CallerContext(settings.context_scope, copy_context())
        work = partial(_call_and_capture, os.getpid(), caller, partial(spans.bind(handler), record), portable)
        if isinstance(outcome := await submit(settings.executor, call, work), BaseException):
            raise Failed(assess(outcome, call, settings.retry))
        return outcome

    return call_handler


def _call_and_capture(caller_pid: int, caller: CallerContext, work: Callable[[], Any], call: Call) -> Any:
    """Return any exception, so that it is not mistaken for a failure of the executor."""

    def call_handler() -> Any:
        stop_run = stop_current_run.get() if os.getpid() == caller_pid else None
        return run_with({current_call: call, stop_current_run: stop_run or call.lose_output}, work)

    try:
        result = caller.for_this_thread(call)(call_handler)
        if call.lost_output is not None:
            raise call.lost_output
    except BaseException as error:
        return error if os.getpid() == caller_pid else _picklable(error)
    return result if inspect.iscoroutine(result) else None


def _picklable(error: BaseException) -> BaseException:
    """Return an exception that keeps the traceback. One that cannot be unpickled would break the whole pool."""
    frames = "".join(traceback.format_tb(error.__traceback__)).rstrip()
    portable: BaseException = RuntimeError(describe(error).summary)
    with suppress(Exception):
        pickle.loads(pickle.dumps(error))  # noqa: S301
        portable = error
    vars(portable).setdefault("__notes__", []).append(f"Traceback in process {os.getpid()}:\n{frames}")
    return portable


async def submit(executor: Executor, call: Call, work: Callable[[], Any]) -> Any:
    call.in_executor = True
    try:
        outcome = await asyncio.get_running_loop().run_in_executor(executor, work)
    except (Exception, asyncio.CancelledError) as error:
        if call.task is None or call.task.cancelling():
            raise
        raise ExecutorFailed(f"the executor could not run the handler: {error!r}") from error
    finally:
        call.in_executor = False
    if type(outcome) is Failed:
        raise Failed(outcome.failure)
    if call.is_abandoned and inspect.iscoroutine(outcome):
        outcome.close()
        return None
    return outcome
