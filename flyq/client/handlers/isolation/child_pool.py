"""Makes each call in a child process, which is killed with its descendants if the call is cancelled.

Children are new interpreters, so they inherit no connections or locks, and the parent never imports the application.
"""

from __future__ import annotations

import asyncio
import pickle
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from math import inf
from typing import Any, NamedTuple

from flyq.client import tracing
from flyq.client.events import log
from flyq.client.handlers.call import Call, name_of
from flyq.client.handlers.failure import Failed, Failure, describe
from flyq.client.handlers.isolation.child_messages import LENGTH_BYTES, Finished, Ready, frame
from flyq.client.handlers.output.remote_producer import ProducerServer, Request
from flyq.client.records import ConsumerRecord
from flyq.host.children.process_group import ProcessGroup, describe_exit, reap_orphans
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import start_loop
from flyq.host.process import resident_bytes
from flyq.model.errors import FlyqError, UsageError
from flyq.model.units import format_size

_POLL_SECONDS = 0.1
_EXIT_POLL_SECONDS = 0.01
_EXIT_SECONDS = 10.0
"""The time for a child's exit handlers, which flush its own producers and telemetry."""
_LOGGING_SECONDS = 60.0
"""The time for a child to log a failure, which may send mail."""
_RESTART_SECONDS = 1.0
_MAX_FAILED_STARTS = 5


class ProcessDied(Exception):
    """A child ended while it made this call, and no other."""


class PoolSettings(NamedTuple):
    """`command` gets the descriptors of its sockets as another argument, and `options` as its first message."""

    command: Sequence[str]
    environment: Mapping[str, str]
    options: object
    size: int
    max_jobs: int | None
    max_memory: int | None


class _Child:
    def __init__(
        self, process: ProcessGroup, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, starts: socket.socket
    ) -> None:
        self.process = process
        self._reader = reader
        self._writer = writer
        self._starts = starts
        starts.setblocking(False)
        self.ended_in_call = False
        self.calls = 0
        self.idle_memory = 0
        self.is_busy = False
        self.ending = ""
        self.retired = asyncio.Event()
        self.ended = asyncio.Event()
        self.replaced = asyncio.Event()

    async def exchange(self, message: object) -> Any:
        """Raises `ConnectionError` or `EOFError` if the child has ended."""
        if self._writer.is_closing():
            raise ConnectionResetError
        self._writer.write(frame(message))
        size = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES))
        return pickle.loads(await self._reader.readexactly(size))  # noqa: S301

    def take_start(self) -> bool:
        """Return whether the child has begun a call since the previous use of this method."""
        try:
            return bool(self._starts.recv(1))
        except OSError:
            return False

    def memory(self) -> int:
        return resident_bytes(self.process.pid, count_mapped=False)  # the kernel can drop the pages of a file

    async def stop(self) -> None:
        self.retired.set()
        if not self.is_busy:
            self.process.spare_detached()  # a finished call may have started a daemon
        self._writer.transport.abort()
        deadline = boot_time() + _EXIT_SECONDS
        try:
            while (code := self.process.poll()) is None:
                if boot_time() > deadline:
                    self.process.kill()
                await asyncio.sleep(_EXIT_POLL_SECONDS)
            self.ending = self.ending or describe_exit(code)
        finally:
            self.process.close()
            self.ended_in_call = self.take_start()
            self._starts.close()
            self.ended.set()


class ChildPool:
    """A `Caller`. `on_failure` is called if the application cannot be imported, at the start or later."""

    def __init__(self, settings: PoolSettings, on_failure: Callable[[FlyqError], None]) -> None:
        self._settings = settings
        self._on_failure = on_failure
        self._children: set[_Child] = set()
        self._idle: asyncio.LifoQueue[_Child] = asyncio.LifoQueue()
        self._tasks: list[asyncio.Task[None]] = []
        self._first: asyncio.Future[Ready] = asyncio.get_running_loop().create_future()
        self._starting: dict[int, float] = {}
        self._logging: set[asyncio.Task[None]] = set()

    async def start(self) -> Ready:
        """Wait until the children have imported the application."""
        for slot in range(self._settings.size):
            self._tasks.append(start_loop("flyq-child", self._keep_filled, slot, on_failure=self._on_failure))
            await self._first  # it starts alone, so that an import error is printed once
        for child in [await self._idle.get() for _ in self._tasks]:
            self._idle.put_nowait(child)
        return self._first.result()

    async def aclose(self, spare_seconds: float) -> None:
        """Failures that are not yet logged may use the `spare_seconds`, because a child must first import again."""
        self._first.cancel()
        try:
            if self._logging:
                await asyncio.wait(self._logging, timeout=max(spare_seconds, _EXIT_SECONDS / 2))
        finally:
            if self._logging:
                log.warning("%d dead letters may be missing from the application's log", len(self._logging))
            for task in (tasks := [*self._logging, *self._tasks]):
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def oldest_import(self) -> float:
        """When the longest import in progress began, or infinity."""
        return min(self._starting.values(), default=inf)

    # -- calls -----------------------------------------------------------------------------------------------

    async def __call__(self, call: Call) -> None:
        finished = None
        while finished is None:
            call.started = inf  # the time limit does not pay for an import
            child = await self._idle.get()
            if not child.retired.is_set():
                call.started = boot_time()
                finished = await self._call_in(child, call)
        if finished.lost_output is not None:
            call.lose_output(finished.lost_output)
            raise finished.lost_output
        if finished.failure is not None:
            raise Failed(finished.failure)

    async def _call_in(self, child: _Child, call: Call) -> Finished | None:
        """Return None if the child died or hung before it began the call, which costs no attempt."""
        child.is_busy = True
        try:
            message = await child.exchange((call.record, call.number))
            if call.sends is not None:
                server = ProducerServer(call.sends)
                while isinstance(message, Request):
                    message = await child.exchange(await _respond(server, message))
        except BaseException as error:
            if not (has_died := isinstance(error, EOFError | ConnectionError)):
                child.process.kill()
            child.retired.set()
            await child.ended.wait()  # a retry must not run beside it
            if not child.ended_in_call and (has_died or _undo_timeout(call)):
                ending = child.ending if has_died else "was killed, because it did not respond"
                log.warning("idle process %d %s; starting another", child.process.pid, ending)
                return None
            call.replacement = child.replaced
            if not has_died:
                raise
            failure = describe(ProcessDied(f"the handler's process {child.ending}"))
            return Finished(failure._replace(is_retriable=call.number < call.limit), False)
        assert isinstance(message, Finished)
        child.take_start()
        child.is_busy = False
        is_pending = message.failure is not None and message.failure.is_pending  # a new child would fetch again
        child.calls += not is_pending
        may_continue = is_pending or (child.calls != self._settings.max_jobs and not self._is_too_large(child))
        if message.is_reusable and may_continue:
            self._idle.put_nowait(child)
        else:
            child.retired.set()
            call.replacement = child.replaced
        return message

    def log_failure(self, record: ConsumerRecord, failure: Failure) -> None:
        """A `FailureLogger`. Only children have the application's logging, so the next idle one does the work."""
        if not failure.is_logged:
            failure = failure._replace(error=None)
            task = start_loop("flyq-failure-logger", self._log_in_child, record, failure, on_failure=self._on_failure)
            self._logging.add(task)
            task.add_done_callback(self._logging.discard)

    async def _log_in_child(self, record: ConsumerRecord, failure: Failure) -> None:
        while True:
            if (child := await self._idle.get()).retired.is_set():
                continue
            try:
                async with asyncio.timeout(_LOGGING_SECONDS):
                    await child.exchange((record, failure))
            except (EOFError, OSError):  # including the timeout
                child.process.kill()
                child.retired.set()
                await child.ended.wait()
                if not child.ended_in_call:
                    continue
                log.warning("process %d ended while it logged the failure of %s", child.process.pid, name_of(record))
            else:
                child.take_start()
                self._idle.put_nowait(child)
            return

    def _is_too_large(self, child: _Child) -> bool:
        if self._settings.max_memory is None:
            return False
        child.idle_memory = child.memory()
        return child.idle_memory > self._settings.max_memory

    # -- processes -------------------------------------------------------------------------------------------

    async def _keep_filled(self, slot: int) -> None:
        previous, failed_starts = None, 0
        while True:
            self._starting.setdefault(slot, boot_time())
            child = await self._spawn()
            watcher = start_loop("flyq-child-watcher", self._watch, child, on_failure=self._on_failure)
            try:
                if (error := await self._import(child)) is None:
                    del self._starting[slot]
                    self._idle.put_nowait(child)
                    if previous is not None:
                        previous.replaced.set()
                    previous, failed_starts = child, 0
                    await child.retired.wait()
                    continue
            finally:
                child.retired.set()
                await _finish(watcher)
            # An application that has worked may fail to import for a moment, as while its database restarts.
            failed_starts += 1
            if previous is None or failed_starts == _MAX_FAILED_STARTS:
                self._on_failure(error)
                return
            log.warning("%s; trying again", error.message)
            await asyncio.sleep(_RESTART_SECONDS * failed_starts)

    async def _spawn(self) -> _Child:
        (ours, theirs), (starts, their_starts) = socket.socketpair(), socket.socketpair()
        with theirs, their_starts:
            reader, writer = await asyncio.open_connection(sock=ours)
            descriptors = theirs.fileno(), their_starts.fileno()
            command = [*self._settings.command, ",".join(map(str, descriptors))]
            child = _Child(ProcessGroup(command, self._settings.environment, descriptors), reader, writer, starts)
        self._children.add(child)
        return child

    async def _import(self, child: _Child) -> FlyqError | None:
        try:
            ready = await child.exchange(self._settings.options)
        except (EOFError, ConnectionError):
            child.retired.set()
            await child.ended.wait()
            return FlyqError(f"process {child.process.pid} {child.ending} while it imported the application")
        except asyncio.CancelledError:
            child.process.kill()
            raise
        if isinstance(ready, FlyqError):
            return ready
        is_too_large = self._is_too_large(child)
        if self._first.done():
            is_same = ready._replace(extra=None) == self._first.result()._replace(extra=None)
            return None if is_same else UsageError("the handler's parameters have changed")
        if is_too_large:
            return UsageError(f"the application needs {format_size(child.idle_memory)}, more than --max-memory")
        self._first.set_result(ready)
        return None

    async def _watch(self, child: _Child) -> None:
        """Watch the process rather than its socket, which a fork of the handler may hold open."""
        limit = self._settings.max_memory
        try:
            while not child.retired.is_set():
                has_exited = child.process.poll() is not None
                # A call is to blame only for its own growth, and not for what earlier ones have leaked.
                if limit is not None and child.is_busy and child.memory() - child.idle_memory > limit:
                    child.ending = f"was killed, because this call needed more than --max-memory, {format_size(limit)}"
                    child.process.kill()
                reap_orphans([other.process.guard_pid for other in self._children])
                with suppress(TimeoutError):  # also after an exit, so that the child's last message is read
                    async with asyncio.timeout(_POLL_SECONDS):
                        await child.retired.wait()
                if has_exited:
                    break
        finally:
            await child.stop()
            self._children.remove(child)


def _undo_timeout(call: Call) -> bool:
    """Let the call continue if only its time limit has cancelled it."""
    assert call.task is not None
    if call.timed_out_at is None or call.is_abandoned or call.task.cancelling() != 1:
        return False
    call.task.uncancel()
    call.timed_out_at = None
    return True


async def _finish(watcher: asyncio.Task[None]) -> None:
    """Let a child run its exit handlers, even if the pool closes meanwhile."""
    try:
        await asyncio.wait([watcher])
    except asyncio.CancelledError:
        await watcher
        raise


async def _respond(server: ProducerServer, request: Request) -> tuple[Any, Exception | None]:
    tracer = tracing.active()
    try:
        with nullcontext() if tracer is None else tracer.suppressed():  # the child has made the span
            return await server.serve(request), None
    except Exception as error:
        return None, error
