"""The synchronous worker, which wraps an asynchronous worker on an event loop in a background thread."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Executor
from datetime import timedelta
from types import TracebackType
from typing import Any, Generic

from flyq.client.arguments import checked
from flyq.client.handlers.settings import RunSettings
from flyq.client.queue.job import Job as AsyncJob
from flyq.client.queue.worker import Worker as AsyncWorker
from flyq.client.records import ConsumerRecord, Handler, ProducingHandler
from flyq.client.retry import Retry
from flyq.records.type_variables import K, V
from flyq.sync.background import Background
from flyq.sync.consumer import handler_threads, on_sigterm
from flyq.sync.producer import Producer
from flyq.sync.wrappers import blocking, in_loop, same_doc


class Job(Generic[K, V]):
    """A record from iterating over a `Worker`. Any thread may acknowledge it."""

    def __init__(self, background: Background, inner: AsyncJob[K, V]) -> None:
        self._run = background.run
        self._inner = inner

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

    def __init__(self, client: object, background: Background, inner: AsyncWorker[K, V]) -> None:
        self._client = client  # keeps the client alive, because a client closes when it is garbage collected
        self._background = background
        self._run = background.run
        self._inner = inner

    def __enter__(self) -> Worker[K, V]:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._background.forked and not self._inner._has_ended:
            self._run(self._inner.__aexit__, kind, None, None)

    start = blocking(AsyncWorker.start)
    stats = in_loop(AsyncWorker.stats)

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
        while (job := self._background.run_cancellable(self._inner._next_job, self._inner._return_unseen)) is not None:
            yield Job(self._background, job)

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
    ) -> None:
        with handler_threads(handler, concurrency, executor) as options:
            options.update(retry=retry, dead_letter_topic=dead_letter_topic, shutdown_timeout_ms=shutdown_timeout_ms)
            self.start()
            with on_sigterm(self._stop_running, active=handle_sigterm):
                self._run(self._inner._run_handler, handler, RunSettings.of(producer=producer, **options))

    def _stop_running(self) -> None:
        if (runner := self._inner._runner) is not None:
            self._background.call_soon(runner._stopping.set)
