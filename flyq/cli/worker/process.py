"""One worker process: connects, runs the handler, and stops on a signal."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from flyq.cli.common.exit_codes import FAILED, UNREACHABLE, exit_code_of
from flyq.cli.worker.application import load_application
from flyq.cli.worker.deliveries import call_and_confirm
from flyq.cli.worker.options import WorkerOptions, log
from flyq.cli.worker.status import CallMeter, Status
from flyq.client.api import Client
from flyq.client.events import KINDS, StateEvent
from flyq.host.signals import SignalHandler
from flyq.model.errors import BrokerUnreachable, FlyqError, HandlerFailed, UnknownTopic
from flyq.sync.executor import DaemonExecutor

_LOGGED_EVENTS = frozenset({"group_joined", "group_left", "partitions_assigned", "partitions_revoked"})
_FIRST_RECONNECT_SECONDS, _MAX_RECONNECT_SECONDS = 0.25, 5.0


class WorkerProcess:
    """Imports the application when it is created. With `measured`, it times the handler calls."""

    def __init__(self, options: WorkerOptions, *, measured: bool) -> None:
        self._options = options
        self._application = load_application(options)
        options.configure_logging()
        self._measured = measured
        self._meter = CallMeter()
        self._events: dict[str, int] = dict.fromkeys(KINDS, 0)
        self._started = False
        self._stopping = False
        self._fatal: FlyqError | None = None
        self._task: asyncio.Task[None] | None = None

    def status(self) -> Status:
        return self._meter.status(self._started and not self._stopping, self._events)

    async def run(self) -> None:
        """Handle records until `stop`, SIGTERM or SIGINT. Raises `FlyqError`."""
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._work())
        SignalHandler(signal.SIGTERM, self.stop, loop)
        SignalHandler(signal.SIGINT, self._interrupt, loop)
        await asyncio.wait([self._task])
        try:
            if not (self._stopping and self._task.cancelled()):
                self._task.result()
        except HandlerFailed as error:
            if self._options.dead_letter_topic is not None or self._options.is_queue:
                raise
            raise HandlerFailed(f"{error.message}; use --dead-letter-topic to continue after a failure") from error
        if self._fatal is not None:
            raise self._fatal
        log.info("stopped")

    def stop(self) -> None:
        """Let the running handlers finish within the shutdown timeout. Further calls have no effect."""
        if self._stopping or self._task is None:
            return
        self._stopping = True
        log.info("stopping; running handlers have %g s to finish", self._options.shutdown_timeout_ms / 1000)
        self._task.cancel()
        timer = threading.Timer(self._options.exit_seconds, _exit_by_force)
        timer.daemon = True
        timer.start()

    def _interrupt(self) -> None:
        if self._stopping and self._task is not None:
            self._task.cancel()  # a second cancellation makes the run abandon its handlers
        self.stop()

    async def _work(self) -> None:
        options, delay = self._options, _FIRST_RECONNECT_SECONDS
        topics = ", ".join(options.topics)
        log.info("running %s on %s with concurrency %d", options.handler, topics, self._application.concurrency)
        while True:
            try:
                async with AsyncExitStack() as stack:
                    client = await stack.enter_async_context(await options.target.client(self._on_event))
                    run = await self._join(client, stack)
                    self._started = True
                    await run()
                    return
            except FlyqError as error:
                # Once the run has started, the client itself waits for the brokers.
                if self._started or self._stopping or not self._is_worth_waiting(error):
                    raise
                log.warning("waiting for the brokers: %s", error.message)
            await asyncio.sleep(delay)
            delay = min(2 * delay, _MAX_RECONNECT_SECONDS)

    def _is_worth_waiting(self, error: FlyqError) -> bool:
        if isinstance(error, UnknownTopic):
            return self._options.wait_for_topics
        return error.retriable or exit_code_of(error) == UNREACHABLE

    async def _join(self, client: Client, stack: AsyncExitStack) -> Callable[[], Awaitable[None]]:
        """Join the group, and return the function that runs the handler."""
        options, application = self._options, self._application
        handler, producer = application.handler, None
        if application.takes_producer:
            producer = await stack.enter_async_context(client.producer(transactional_id=options.transactional_id))
            if options.transactional_id is None:
                handler = partial(call_and_confirm, handler)
            handler = partial(handler, producer=producer)
        if self._measured:
            handler = self._meter.wrap(handler, is_async=application.is_async)
        settings: dict[str, Any] = {
            "concurrency": application.concurrency,
            "retry": application.retry,
            "dead_letter_topic": options.dead_letter_topic,
            "shutdown_timeout_ms": options.shutdown_timeout_ms,
            "handle_sigterm": False,
        }
        if not application.is_async:
            settings["executor"] = stack.enter_context(DaemonExecutor(application.concurrency, "flyq-handler"))
        if options.is_queue:
            worker = client.worker(
                options.topics,
                group_id=options.group,
                key_deserializer=application.key_codec,
                value_deserializer=application.value_codec,
                job_timeout_ms=options.handler_timeout_ms,
            )
            await stack.enter_async_context(worker)
            return partial(worker.run, handler, **settings)
        consumer = client.consumer(
            options.topics,
            group_id=options.group,
            key_deserializer=application.key_codec,
            value_deserializer=application.value_codec,
            auto_offset_reset=options.auto_offset_reset or "earliest",
            wait_for_topics=options.wait_for_topics,
            max_poll_interval_ms=options.handler_timeout_ms,
        )
        await stack.enter_async_context(consumer)
        exactly_once = None if options.transactional_id is None else producer
        return partial(consumer.run, handler, ordering=options.ordering or "key", exactly_once=exactly_once, **settings)

    def _on_event(self, event: StateEvent) -> None:
        self._events[event.kind] += 1
        if event.kind in _LOGGED_EVENTS:
            log.info("%s", event.message)
        if event.facts.get("cluster_replaced") and self._started and not self._stopping:
            # Only a restart also renews the application's own clients.
            self._fatal = BrokerUnreachable(event.message)
            self.stop()


def _exit_by_force() -> None:
    log.error("exiting now: a handler or a thread of the application did not stop")
    os._exit(FAILED)
