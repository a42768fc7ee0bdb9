"""Runs worker processes for `--processes` and `--reload`.

Each child is a new interpreter that imports the application itself, so children share no connections. It sends its
status through a pipe, and stops when that pipe closes, however the supervisor exits. It is no child of
`multiprocessing`, which would pass on its start method and take away standard input.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from subprocess import Popen
from typing import NamedTuple

from flyq.host.children.interpreter import interpreter_options, module_command, module_environment
from flyq.host.children.process_group import describe_exit, reap_orphans
from flyq.host.clock import boot_time
from flyq.host.console.hangup import before_fatal_hangup
from flyq.program.exit_codes import FAILED, OK
from flyq.worker.options import WorkerOptions, log
from flyq.worker.process import stop_on_hangup
from flyq.worker.status import Status

_POLL_SECONDS = 0.1
_RESTART_SECONDS = 1.0


class ChildStart(NamedTuple):
    """The first message to a child. Its application sees the `arguments` and `sys_path` of a single process."""

    options: WorkerOptions
    measured: bool
    arguments: list[str]
    sys_path: list[str]


class ChildError(NamedTuple):
    """An error that a restart would only repeat."""

    message: str
    exit_code: int


class Supervisor:
    """Replaces children that die, and stops all of them if one reports an error."""

    def __init__(self, options: WorkerOptions, count: int, *, measured: bool, reload: bool) -> None:
        self.statuses = [Status(boot_time())] * count
        self._options = options
        self._measured = measured
        self._reload = reload
        self._children: set[Popen[bytes]] = set()
        self._exiting = asyncio.Event()
        self._reload_or_exit = asyncio.Event()
        self._kill_at: float | None = None
        """Set while the children are stopping."""
        self._exit_code = OK

    async def run(self) -> int:
        """Run until a signal or a failure, and return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal, number)
        stop_on_hangup()
        # The children have sessions of their own, so a closing terminal signals only this process.
        before_fatal_hangup(lambda: self._signal_children(signal.SIGKILL))
        async with asyncio.TaskGroup() as tasks:
            if self._reload:
                tasks.create_task(self._watch_files())
            while not self._exiting.is_set():
                self._kill_at, self._exit_code = None, OK
                self._reload_or_exit.clear()
                await asyncio.gather(*map(self._keep_running, range(len(self.statuses))))
                if not self._reload:
                    break
                if not self._reload_or_exit.is_set():
                    log.info("waiting for a file to change")
                    await self._reload_or_exit.wait()
        return self._exit_code

    def _on_signal(self, number: int) -> None:
        if self._exiting.is_set():
            self._signal_children(number)
        self._exiting.set()
        self._reload_or_exit.set()
        self._stop_children()

    def _stop_children(self) -> None:
        if self._kill_at is None:
            self._kill_at = boot_time() + self._options.exit_seconds + 1
            self._signal_children(signal.SIGTERM)

    def _signal_children(self, number: int) -> None:
        for child in self._children:
            child.send_signal(number)

    async def _watch_files(self) -> None:
        from flyq.host.source_watch import changed_sources

        try:
            async for path in changed_sources(os.getcwd(), self._exiting):
                log.info("reloading, because %s changed", path)
                self._reload_or_exit.set()
                self._stop_children()
        except (OSError, RuntimeError) as error:  # for example, the system's limit on watches
            log.error("--reload cannot watch the current directory: %s", error)
            self._exit_code = FAILED
            self._on_signal(signal.SIGTERM)

    async def _keep_running(self, number: int) -> None:
        while self._kill_at is None:
            if (failure := await self._run_child(number)) is not None:
                log.error("%s", failure.message)
                self._exit_code = self._exit_code or failure.exit_code
                self._stop_children()

    async def _run_child(self, number: int) -> ChildError | None:
        child, pipe = self._start_child(number)
        restarts, loaded, failure, alive = self.statuses[number].restarts, False, None, True
        with pipe:
            while alive:
                await asyncio.sleep(_POLL_SECONDS)
                alive = child.poll() is None
                reap_orphans([each.pid for each in self._children])
                with suppress(EOFError, OSError):
                    while pipe.poll():
                        message = pipe.recv()
                        if isinstance(message, ChildError):
                            failure = message
                        else:
                            self.statuses[number], loaded = message._replace(restarts=restarts), True
                if self._kill_at is not None and boot_time() > self._kill_at:
                    child.kill()
        self._children.remove(child)
        self.statuses[number] = Status(boot_time(), restarts=restarts)
        code = child.wait()
        ending = f"process {child.pid} {describe_exit(code)}"
        if failure is not None:
            return failure
        if self._kill_at is not None:
            return None if code in (OK, -signal.SIGTERM) or not loaded else ChildError(ending, FAILED)
        if not loaded and code >= 0:
            return ChildError(f"{ending} while it imported the application", FAILED)
        log.warning("%s; starting another", ending)
        self.statuses[number] = Status(boot_time(), restarts=restarts + 1)
        await asyncio.sleep(_RESTART_SECONDS)
        return None

    def _start_child(self, number: int) -> tuple[Popen[bytes], Connection]:
        options = self._options
        if options.transactional_id is not None and number:
            options = options._replace(transactional_id=f"{options.transactional_id}.{number}")
        ours, theirs = Pipe()
        with theirs:
            # Ctrl-C must reach only the supervisor, or the child would count it twice.
            child = Popen(
                [*module_command("flyq.worker.supervised", interpreter_options()), str(theirs.fileno())],
                env={**os.environ, **module_environment()},
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        self._children.add(child)
        with suppress(OSError):  # the child has ended already, which `_run_child` reports
            ours.send(ChildStart(options, self._measured, sys.argv, sys.path))
        return child, ours
