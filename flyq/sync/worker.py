"""The synchronous worker, which wraps an asynchronous worker on an event loop in a background thread."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Executor
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, Generic, Literal

from flyq.client.arguments import checked
from flyq.client.queue.job import Job as AsyncJob
from flyq.client.queue.worker import Worker as AsyncWorker
from flyq.client.records import ConsumerRecord, Handler, ProducingHandler
from flyq.client.retry import Retry
from flyq.records.type_variables import K, V
from flyq.sync.connection import Connection, Start
from flyq.sync.consumer import run_handler
from flyq.sync.producer import Producer
from flyq.sync.wrappers import arguments, blocking, in_loop, same_doc


class Job(Generic[K, V]):
    """A record from iterating over a `Worker`. Any thread may acknowledge it."""

    def __init__(self, worker: Worker[K, V], inner: AsyncJob[K, V]) -> None:
        self._worker = worker  # keeps it alive, because it closes when it is garbage collected
        self._run, self._inner = worker._run, inner

    @property
    @same_doc(AsyncJob.record)
    def record(self) -> ConsumerRecord[K, V]:
        return self._inner.record

    @property
    @same_doc(AsyncJob.attempt)
    def attempt(self) -> int:
        return self._inner.attempt

    accept = blocking(AsyncJob.accept)
    release = blocking(AsyncJob.release)
    reject = blocking(AsyncJob.reject)


class Worker(Generic[K, V]):
    """A blocking, thread-safe worker. Create it with `client.worker(...)` and use it in `with`."""

    def __init__(self, client: object, connection: Connection, inner: AsyncWorker[K, V]) -> None:
        self._client = client  # keeps the client alive, because a client closes when it is garbage collected
        self._connection = connection
        self._run = connection.run
        self._inner = inner
        self._start = Start(connection.background)
        connection.close_when_dropped(self, lambda: not inner.is_closed, inner.aclose)

    def __enter__(self) -> Worker[K, V]:
        self._connection.enter(self.start, self._inner.aclose)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._inner._has_ended:
            self._connection.close_part(partial(self._inner.__aexit__, kind, None, None))

    @same_doc(AsyncWorker.start)
    def start(self) -> None:
        self._run("starting the worker", self._start.join, self._inner.start)
        self._inner._check_open()

    pause = in_loop(AsyncWorker.pause)
    resume = in_loop(AsyncWorker.resume)
    stats = in_loop(AsyncWorker.stats)

    @property
    @same_doc(AsyncWorker.is_paused)
    def is_paused(self) -> bool:
        return self._inner.is_paused

    @same_doc(AsyncWorker.aclose)
    def close(self) -> None:
        self.__exit__(None, None, None)

    @property
    @same_doc(AsyncWorker.is_closed)
    def is_closed(self) -> bool:
        return self._inner.is_closed

    @same_doc(AsyncWorker.__aiter__)
    def __iter__(self) -> Iterator[Job[K, V]]:
        self.start()
        while True:
            call = self._connection.call("iteration", self._inner._next_job, self._inner._return_unseen)
            call.run()
            for found in call.result[:]:
                if found is None:
                    return
                job = Job(self, found)
                try:
                    del call.result[0]  # No call from here until the caller has the job; see `Call`.
                except IndexError:
                    continue
                yield job

    @same_doc(AsyncWorker.run)
    @checked
    def run(
        self,
        handler: Handler[K, V] | ProducingHandler[K, V],
        *,
        dead_letter_topic: str | None,
        concurrency: int = 64,
        retry: Retry | None = None,
        shutdown_timeout_ms: int | timedelta = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
        producer: Producer[Any, Any] | None = None,
        context_scope: Literal["call", "thread", "shared"] = "call",
        rate_limit: str | None = None,
    ) -> None:
        run_handler(self._connection, self._inner, self.start, **arguments(locals()))
