"""Run a broker until a signal or fatal error, then shut it down. Shared by `flyq dev` and `flyq serve`."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from flyq.cli.common.output import note
from flyq.host.allocator import reuse_freed_memory, use_one_heap
from flyq.host.process import raise_open_files_limit
from flyq.model.errors import BrokerUnreachable, FlyqError

if TYPE_CHECKING:
    from flyq.app.broker import Broker
    from flyq.app.config import BrokerConfig

SIGNALS = (signal.SIGINT, signal.SIGTERM)


def create_broker(config: BrokerConfig) -> Broker:
    """A broker, not started, with the process set up for it: logging, open files, allocator, garbage collector."""
    gc.disable()  # what modules make stays for ever: the collector need not look at it, now or in any later pause
    try:
        from flyq.app.broker import Broker
        from flyq.telemetry.logs import setup_logging

        gc.freeze()
    finally:
        gc.enable()
    raise_open_files_limit()
    reuse_freed_memory()
    use_one_heap()
    setup_logging(config.telemetry.log_level, config.telemetry.log_format)
    return Broker(config)


async def serve_until_stopped(broker: Broker, started: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Start the broker, run `started`, and wait. SIGINT and SIGTERM stop it cleanly, a second one ends the process
    without waiting. Raises what the broker failed to start with, or had to end with (S3), or what `started` raises."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def on_signal() -> None:
        if sys.stderr.isatty():
            note("stopping; send the signal again to exit immediately")
        _restore(loop)
        stop.set()

    for number in SIGNALS:
        loop.add_signal_handler(number, on_signal)
    try:
        if not await _start(broker, stop):
            return
        clean = False
        try:
            clean = await _until_stopped(broker, stop, started)
        finally:
            await broker.stop(clean=clean)
    finally:
        _restore(loop)


async def _start(broker: Broker, stop: asyncio.Event) -> bool:
    """False when it was asked to stop before it served: a broker that waits for the others may do so for long."""
    starting = asyncio.create_task(broker.start())
    stopped = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((starting, stopped), return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
            return True
        starting.cancel()  # it stops what it has started
        await asyncio.gather(starting, return_exceptions=True)
        return False
    except BrokerUnreachable as error:  # its own address cannot be had: a failure to start, nothing to be reached
        raise FlyqError(error.message) from None
    finally:
        stopped.cancel()


async def _until_stopped(broker: Broker, stop: asyncio.Event, started: Callable[[], Coroutine[Any, Any, None]]) -> bool:
    """True when it was asked to stop; raises the broker's failure or that of `started`."""
    stopped = asyncio.create_task(stop.wait())
    failed = asyncio.create_task(broker.wait_failed())
    work = asyncio.create_task(started())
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


def _restore(loop: asyncio.AbstractEventLoop) -> None:
    """Signals end the process again, as without a handler."""
    for number in SIGNALS:
        loop.remove_signal_handler(number)
