"""One worker process: connects, runs the handler, and stops on a signal."""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from math import inf
from typing import Any, NoReturn, TypeVar

from flyq.client.admin.missing_topics import create_if_missing
from flyq.client.api import Client
from flyq.client.events import KINDS, StateEvent
from flyq.client.handlers.attempts import Attempts
from flyq.client.handlers.isolation.child_pool import ChildPool, PoolSettings
from flyq.client.handlers.run import HUNG
from flyq.client.handlers.settings import RunSettings, Supervision, TimeLimit
from flyq.client.producer.failures.exit_status import report_losses
from flyq.host.children.interpreter import interpreter_options, module_command, module_environment
from flyq.host.clock import boot_time
from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.host.concurrency.threads import new_event_loop
from flyq.host.console.hangup import has_terminal, treat_hangup_as_sigterm
from flyq.host.console.last_flush import FLUSH_FAILED
from flyq.host.console.signals import SignalHandler
from flyq.host.console.standard_streams import flush_standard_streams
from flyq.model.errors import BrokerUnreachable, FlyqError, HandlerFailed, UnknownTopic
from flyq.model.limits import MAX_DECOMPRESSED_BYTES
from flyq.program.exit_codes import FAILED, OK, UNREACHABLE, exit_code_of
from flyq.program.refusals import watching_logins
from flyq.program.runtime import loop_factory
from flyq.worker.application import Application, load_application, with_connection_settings
from flyq.worker.options import WorkerOptions, log
from flyq.worker.status import CallMeter, Status
from flyq.worker.thread_producer import ThreadProducer, thread_producer

T = TypeVar("T")

_CHILDREN = 4
_MIN_IMPORT_SECONDS = 60.0
_EXIT_HANDLER_SECONDS = 10.0
_LOGGED_EVENTS = frozenset({"group_joined", "group_left", "partitions_assigned", "partitions_revoked"})
_FIRST_RECONNECT_SECONDS, _MAX_RECONNECT_SECONDS = 0.25, 5.0


def stop_on_hangup() -> None:
    """Treat SIGHUP as SIGTERM, except in a terminal.

    There, the signal usually means that the terminal has closed. Handlers that continued would fail when they print,
    and their records could become dead letters. If the process is killed instead, the records are delivered again.
    """
    if not has_terminal():
        treat_hangup_as_sigterm()


class WorkerProcess:
    """Imports the application when it is created, unless children do. With `measured`, it times the handler calls.

    `replace` ends the process so that another takes its place.
    """

    def __init__(self, options: WorkerOptions, replace: Callable[[], NoReturn], *, measured: bool) -> None:
        self._replace = replace
        self._application = None if options.isolate else load_application(options)
        self._options = with_connection_settings(options.with_default_client_id())
        self._pool: ChildPool | None = None
        self._reader: Any = None
        options.configure_logging()
        self._measured = measured
        self._meter = CallMeter()
        self._events: dict[str, int] = dict.fromkeys(KINDS, 0)
        self._exit_timer: threading.Timer | None = None
        self._started = False
        self._stopping = False
        self._shutdown_deadline = 0.0
        self._fatal: FlyqError | None = None
        self._task: asyncio.Task[None] | None = None

    def status(self) -> Status:
        now, run = boot_time(), None if self._reader is None else self._reader._runner
        started = [] if run is None else [call.started for call in run.attempts.running]
        failure = None if run is None else run.stall
        importing = 0.0 if self._pool is None else now - self._pool.oldest_import
        if importing > max(self._options.handler_timeout_ms / 1000, _MIN_IMPORT_SECONDS):
            failure = f"a child has been importing the application for {int(importing)} s"
        return Status(
            now,
            self._started and not self._stopping,
            len(started),
            min((time for time in started if time < inf), default=None),
            self._meter.histograms(),
            dict(self._events),
            has_hung_handler=run is not None and bool(run.attempts.hung),
            records_in_outage=0 if run is None else run.outage_waiting_count(),
            failure=failure,
        )

    def run_loop(self, main: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine that awaits `run`."""
        new_loop = new_event_loop if self._options.loop == "asyncio" else loop_factory()
        with closing(main), asyncio.Runner(loop_factory=new_loop) as runner, self._lifespan(runner.get_loop()):
            task, pid = runner.get_loop().create_task(main), os.getpid()
            while not task.done():
                try:
                    runner.get_loop().run_until_complete(task)
                # asyncio lets these stop the loop from any task. A handler that awaits that task gets them too.
                except (SystemExit, KeyboardInterrupt) as error:
                    if self._task is None or os.getpid() != pid:
                        raise
                    log.warning("a task or callback of the application raised %s", type(error).__name__, exc_info=True)
                    if not _is_from_application_task(error):
                        self._fail(FlyqError(f"the application raised {type(error).__name__} outside a handler"))
        if self._exit_timer and not self._stopping and sum(not thread.daemon for thread in threading.enumerate()) == 1:
            self._exit_timer.cancel()
        return task.result()

    @contextmanager
    def _lifespan(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        if self._application is None or self._application.lifespan is None:
            yield
            return
        # Until `run` takes over, a signal must unwind the start-up, so that it releases what it has acquired.
        SignalHandler(signal.SIGTERM, self._cancel_start_up)
        stop_on_hangup()
        with self._application.lifespan.entered(loop, self._on_lifespan_interrupted):
            self._options.configure_logging()  # it may have disabled the loggers
            yield

    def _cancel_start_up(self) -> None:
        if not self._stopping:
            self._stopping = True
            self._limit_exit()
            sys.exit(OK)

    def _on_lifespan_interrupted(self) -> None:
        self._fail(FlyqError(f"--lifespan {self._options.lifespan} has ended while handlers needed it"))

    async def run(self) -> None:
        """Handle records until `stop`, SIGTERM or SIGINT. Raises `FlyqError`."""
        if self._fatal is not None:
            raise self._fatal
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._work())
        SignalHandler(signal.SIGTERM, self.stop, loop)
        SignalHandler(signal.SIGINT, self._interrupt, loop)
        stop_on_hangup()
        await asyncio.wait([self._task])
        if not self._stopping:
            self._limit_exit()
        try:
            if not (self._stopping and self._task.cancelled()):
                self._task.result()
        except HandlerFailed as error:
            if HUNG in error.details:
                await self._start_again()
            if self._options.dead_letter_topic is not None or self._options.is_queue:
                raise
            raise HandlerFailed(f"{error.message}; use --dead-letter-topic to continue after a failure") from error
        if self._fatal is not None:
            raise self._fatal
        if not self._stopping:
            raise FlyqError("the worker ended although it was not told to stop")
        log.info("stopped")

    async def _start_again(self) -> NoReturn:
        log.warning("replacing this process; with --isolate, a hung handler is killed instead")
        # Exit handlers flush the application's own producers and telemetry, but may wait for a hung thread.
        thread = threading.Thread(target=atexit._run_exitfuncs, daemon=True)
        thread.start()
        deadline = boot_time() + _EXIT_HANDLER_SECONDS
        while thread.is_alive() and boot_time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        flush_standard_streams()
        if self._stopping:
            os._exit(FLUSH_FAILED if report_losses() else OK)
        self._replace()

    def stop(self) -> None:
        """Let the running handlers finish within the shutdown timeout. Further calls have no effect."""
        if self._stopping or self._task is None:
            return
        self._stopping = True
        self._shutdown_deadline = boot_time() + self._options.shutdown_timeout_ms / 1000
        log.info("stopping; running handlers have %g s to finish", self._options.shutdown_timeout_ms / 1000)
        self._task.cancel()
        self._limit_exit()

    def _fail(self, error: FlyqError) -> None:
        if not self._stopping:
            self._fatal = error
            self.stop()

    def _limit_exit(self) -> None:
        self._exit_timer = threading.Timer(self._options.exit_seconds, self._exit_by_force)
        self._exit_timer.daemon = True
        self._exit_timer.start()

    def _exit_by_force(self) -> None:
        task = self._task
        error = task.exception() if task is not None and task.done() and not task.cancelled() else self._fatal
        log.error("exiting now: a handler or a thread of the application did not stop", exc_info=error)
        os._exit(FAILED)

    def _interrupt(self) -> None:
        if self._stopping and self._task is not None:
            self._shutdown_deadline = 0.0
            # A second cancellation makes the run abandon its handlers. asyncio would merge it with an undelivered one.
            self._task.get_loop().call_soon(self._task.cancel)
        self.stop()

    async def _work(self) -> None:
        if self._application is not None:
            await self._connect_and_run(self._application)
            return
        options = self._options
        size = options.concurrency or _CHILDREN
        if options.launch is None:
            command = module_command("flyq.worker.child", interpreter_options())
            environment = {**os.environ, **module_environment()}  # the application needs its `FLYQ_` variables
        else:
            command, environment = options.launch.child_command, options.launch.child_environment()
        settings = PoolSettings(command, environment, options, size, options.max_jobs, options.max_memory)
        self._pool = ChildPool(settings, self._fail)
        try:
            ready = await self._pool.start()
            retry = options.retry(ready.retry_on, ready.outage_on)
            application = Application(None, True, ready.takes_producer, size, retry, None, None, ready.extra)
            await self._connect_and_run(application)
        finally:
            await self._pool.aclose(self._shutdown_deadline - boot_time())

    async def _connect_and_run(self, application: Application) -> None:
        options, delay = self._options, _FIRST_RECONNECT_SECONDS
        topics = ", ".join(options.topics)
        log.info("running %s on %s with concurrency %d", options.handler, topics, application.concurrency)
        while True:
            try:
                async with AsyncExitStack() as stack:
                    client = await stack.enter_async_context(await options.target.client(self._on_event))
                    stack.enter_context(watching_logins(client, self._fail))
                    await self._create_topics(client)
                    settings = await self._settings(application, client, stack)
                    self._reader = await stack.enter_async_context(self._new_reader(application, client))
                    handler = application.handler
                    if handler is not None and isinstance(settings.producer, ThreadProducer):
                        handler = settings.producer.wrap(handler)
                    self._started = True
                    await self._reader._run_handler(handler, settings)
                    return
            except FlyqError as error:
                # Once the run has started, the client itself waits for the brokers.
                if self._started or self._stopping or not self._is_worth_waiting(error):
                    raise
                log.warning("waiting for the brokers: %s", error.message)
            await asyncio.sleep(delay)
            delay = min(2 * delay, _MAX_RECONNECT_SECONDS)

    async def _create_topics(self, client: Client) -> None:
        for name, topic in self._options.create_topics.items():
            for warning in await create_if_missing(client.admin, name, topic):
                log.warning("%s", warning)

    def _is_worth_waiting(self, error: FlyqError) -> bool:
        if isinstance(error, UnknownTopic):
            return self._options.wait_for_topics
        return error.retriable or exit_code_of(error) == UNREACHABLE

    async def _settings(self, application: Application, client: Client, stack: AsyncExitStack) -> RunSettings:
        options, executor = self._options, None
        producer: Any = None
        if application.takes_producer and not application.is_async and options.transactional_id is None:
            codecs = application.output_key_codec, application.output_value_codec
            producer = await stack.enter_async_context(thread_producer(client, *codecs))
        elif application.takes_producer:
            producer = await stack.enter_async_context(
                client.producer(
                    transactional_id=options.transactional_id,
                    key_serializer=application.output_key_codec,
                    value_serializer=application.output_value_codec,
                )
            )
        if not application.is_async:
            executor = stack.enter_context(DaemonExecutor(application.concurrency, "flyq-handler"))
        on_dead_letter = self._pool.log_failure if self._pool is not None and options.launch is not None else None
        return RunSettings(
            application.concurrency,
            options.ordering or "key",
            application.retry,
            options.dead_letter_topic,
            options.shutdown_timeout_ms / 1000,
            handle_sigterm=False,
            executor=executor,
            producer=producer,
            exactly_once=None if options.transactional_id is None else producer,
            supervision=Supervision(self._meter.observe if self._measured else None, self._pool, on_dead_letter),
            time_limit=TimeLimit(options.handler_timeout_ms / 1000, "--handler-timeout"),
            context_scope=options.context_scope,
            rate=options.rate,
            batching=options.batching,
        )

    def _new_reader(self, application: Application, client: Client) -> Any:
        options = self._options
        common: dict[str, Any] = {
            "group_id": options.group,
            "wait_for_topics": options.wait_for_topics,
            "key_deserializer": application.key_codec,
            "value_deserializer": application.value_codec,
            "max_decompressed_bytes": MAX_DECOMPRESSED_BYTES,  # any stored record must be readable
        }
        if options.is_queue:
            return client.worker(
                options.topics, job_timeout_ms=options.handler_timeout_ms, schedules=application.schedules, **common
            )
        return client.consumer(
            options.topics,
            auto_offset_reset=options.auto_offset_reset,
            max_poll_interval_ms=options.handler_timeout_ms,
            **common,
        )

    def _on_event(self, event: StateEvent) -> None:
        self._events[event.kind] += 1
        if event.kind in _LOGGED_EVENTS:
            log.info("%s", event.message)
        if event.facts.get("cluster_replaced") and self._started:
            # Only a restart also renews the application's own clients.
            self._fail(BrokerUnreachable(event.message))


def _is_from_application_task(error: BaseException) -> bool:
    """False for a callback, and for a signal handler that has interrupted a task of FlyQ."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules = [str(frame.f_globals.get("__name__")) for frame in frames if frame.f_code.co_flags & inspect.CO_COROUTINE]
    # Under uvloop, the attempt that awaits the task may already have caught the error.
    return bool(modules) and (not modules[0].startswith("flyq.") or modules[0] == Attempts.__module__)
