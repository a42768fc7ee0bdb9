"""Run a broker until a signal or fatal error, then shut it down. Shared by `flyq dev` and `flyq serve`."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from flyq.cli.common.output import note
from flyq.cli.hangup_watch import watch_hangups
from flyq.host.allocator import reuse_freed_memory, use_one_heap
from flyq.host.collector import collector_paused
from flyq.host.concurrency.tasks import start_loop
from flyq.host.console.hangup import catch_hangups
from flyq.host.process import raise_open_files_limit
from flyq.model.errors import BrokerUnreachable, FlyqError

if TYPE_CHECKING:
    from flyq.app.broker import Broker
    from flyq.app.config import BrokerConfig

SIGNALS = (signal.SIGINT, signal.SIGTERM)

Work = Callable[[], Coroutine[Any, Any, None]]


def create_broker(config: BrokerConfig) -> Broker:
    """Configure logging, the open file limit, the allocator and the garbage collector; return an unstarted broker."""
    # Objects created by imports are never freed. Excluding them from garbage collection shortens later pauses.
    with collector_paused():
        from flyq.app.broker import Broker
        from flyq.telemetry.logs import setup_logging

        gc.freeze()
    # Requests that are served together create thousands of short-lived objects. With the default threshold of 700, the
    # garbage collector would scan them needlessly.
    gc.set_threshold(10_000)
    # After each system call, the event loop waits this long for a worker thread that runs Python code. With the default
    # of 5 ms, converting or searching many small batches would pause the loop for tens of milliseconds.
    sys.setswitchinterval(0.001)
    raise_open_files_limit()
    # Tune glibc's allocator: reuse large buffers instead of mapping them again, and use one heap for all threads.
    reuse_freed_memory()
    use_one_heap()
    setup_logging(config.telemetry.log_level, config.telemetry.log_format)
    return Broker(config)


async def serve_until_stopped(
    broker: Broker, on_started: Work, before_stop: Work | None = None, reload: Work | None = None
) -> None:
    """Start the broker, run `on_started`, and wait for SIGINT or SIGTERM.

    The first signal stops the broker cleanly, once `before_stop` has returned; a second ends the process immediately.
    SIGHUP runs `reload`, or else stops the broker cleanly, as closing its terminal does; see `watch_hangups`.
    Raises the broker's startup error, its fatal error (S3), or the error of `on_started`.
    """
    from flyq.broker.heap import HeapFreezer

    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def on_signal() -> None:
        if sys.stderr.isatty():
            note("stopping; send the signal again to exit immediately")
        _restore_signals(loop)
        stop.set()

    for number in SIGNALS:
        loop.add_signal_handler(number, on_signal)
    freezing = start_loop("flyq-heap", HeapFreezer().run, partial(_heap_blocks, broker))
    hangups = catch_hangups()
    # Not `on_signal`: the end of a login session sends both SIGHUP and SIGTERM, which must not count as two requests.
    watching = start_loop("flyq-hangup", watch_hangups, hangups, reload, stop.set)
    try:
        if not await _start(broker, stop):
            return
        hangups.discard_closed_output()
        clean = False
        try:
            clean = await _until_stopped(broker, stop, on_started, before_stop)
        finally:
            await broker.stop(clean=clean)
    finally:
        freezing.cancel()
        watching.cancel()
        _restore_signals(loop)


async def _heap_blocks(broker: Broker) -> int | None:
    return await broker.core.heap_blocks() if broker.is_open else None


async def _start(broker: Broker, stop: asyncio.Event) -> bool:
    """Start the broker. Return False if a signal came first: startup may wait a long time for other brokers."""
    starting = asyncio.create_task(broker.start())
    stopped = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((starting, stopped), return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
            return True
        starting.cancel()  # a cancelled start stops the components it has already started
        await asyncio.gather(starting, return_exceptions=True)
        return False
    except BrokerUnreachable as error:
        # The broker cannot bind its address. Change the error type so that the exit code is FAILED, not UNREACHABLE.
        raise FlyqError(error.message) from None
    finally:
        stopped.cancel()


async def _until_stopped(broker: Broker, stop: asyncio.Event, on_started: Work, before_stop: Work | None) -> bool:
    """Return True once a stop is requested. Raises the broker's fatal error or the error of `on_started`."""

    async def wait_for_stop() -> None:
        await stop.wait()
        if before_stop is not None:
            await before_stop()

    stopped = asyncio.create_task(wait_for_stop())
    failed = asyncio.create_task(broker.wait_failed())
    work = asyncio.create_task(on_started())
    try:
        await asyncio.wait((stopped, failed, work), return_when=asyncio.FIRST_COMPLETED)
        if work.done():
            work.result()
            await asyncio.wait((stopped, failed), return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            raise failed.result()
        return True
    finally:
        for task in (stopped, failed, work):
            task.cancel()
        await asyncio.gather(stopped, failed, work, return_exceptions=True)


def _restore_signals(loop: asyncio.AbstractEventLoop) -> None:
    """Restore default signal handling."""
    for number in SIGNALS:
        loop.remove_signal_handler(number)
