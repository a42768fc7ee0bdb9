"""The synchronous consumer, which wraps an asynchronous consumer on an event loop in a background thread.

Iteration takes whole batches from that loop, to avoid a thread switch per record.
"""

from __future__ import annotations

import asyncio
import inspect
import signal
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from datetime import timedelta
from types import TracebackType
from typing import Any, Generic, ParamSpec, TypeVar

from flyq.client import records
from flyq.client.arguments import check_listener, checked
from flyq.client.consumer.consumer import Consumer as AsyncConsumer
from flyq.client.group.consumer import GroupConsumer
from flyq.client.handlers.settings import RunSettings
from flyq.client.options import Ordering
from flyq.client.producer.producer import NOT_TRANSACTIONAL
from flyq.client.records import AnyRecord, ConsumerRecord, Handler, Offsets, ProducingHandler
from flyq.client.retry import Retry
from flyq.client.settings import ConsumerSettings
from flyq.host.daemon_executor import DaemonExecutor
from flyq.host.signals import SignalHandler
from flyq.model.errors import ClientClosed, FlyqError, UsageError
from flyq.model.ids import TopicPartition
from flyq.records.type_variables import K, V
from flyq.sync.background import Background
from flyq.sync.deadline import seconds_left
from flyq.sync.producer import Producer
from flyq.sync.wrappers import blocking, in_loop, same_doc

P = ParamSpec("P")
T = TypeVar("T")

_RECORDS_PER_CALL = 500
"""The number of records that `backwards` fetches per call into the event loop."""

_CONCURRENT_READ_MESSAGE = "another thread is reading from this consumer; use one consumer per thread"
_NO_RECORDS: Iterable[AnyRecord] = ()


class Consumer(Generic[K, V]):
    """A blocking consumer. Create it with `client.consumer(...)` and use it in `with`.

    It starts on first use. Only one thread at a time may read records; any thread may call the other methods.
    """

    def __init__(self, client: object, background: Background, inner: AsyncConsumer[K, V]) -> None:
        self._client = client  # keeps the client alive, because a client closes when it is garbage collected
        self._background = background
        self._inner = inner
        self._started = False
        self._start_lock = threading.Lock()
        self._polling = threading.Lock()
        self._cursor = _NO_RECORDS
        """The records of the current batch that have not been returned yet."""

    # -- lifecycle ----------------------------------------------------------------------------------------

    @property
    def settings(self) -> ConsumerSettings:
        """The effective settings."""
        return self._inner.settings

    def __enter__(self) -> Consumer[K, V]:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._background.forked and not self._inner.is_closed:
            self._background.run(self._finish, kind)

    def start(self) -> None:
        """Resolve topics and start positions, and begin prefetching, unless already started.

        Raises:
            UnknownTopic: A topic does not exist.
            RequestTimedOut: A start position could not be resolved in time.
            TimeoutError: An enclosing `flyq.sync.timeout` expired.
        """
        self._background.check()
        if self._started:
            return
        if not self._start_lock.acquire(timeout=seconds_left()):
            raise TimeoutError("the call exceeded its flyq.sync.timeout")
        try:
            if not self._started:
                self._background.run(self._inner.start)
                self._started = True
        finally:
            self._start_lock.release()

    def close(self) -> None:
        """Stop reading. A group consumer makes its final automatic commit and leaves within `close_timeout_ms`.

        If `run` is active with a `shutdown_timeout_ms` above the default, its handlers get that time first.
        Iteration in another thread ends, and other calls in progress raise `ClientClosed`. In a forked child, this does
        nothing to an inherited consumer.
        """
        if not self._background.forked and not self._inner.is_closed:
            self._background.run(self._finish, GeneratorExit)

    async def _finish(self, kind: type[BaseException] | None) -> None:
        """Close the consumer. `kind` is the type of the exception that ended the `with` block.

        If `kind` is None, the block ended normally, so the records already returned count as processed.
        """
        self._cursor = _NO_RECORDS
        await self._inner.__aexit__(kind, None, None)

    @property
    def is_closed(self) -> bool:
        """Whether the consumer is closed."""
        return self._inner.is_closed

    # -- records ------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[ConsumerRecord[K, V]]:
        """Yield records until the consumer is closed. Raises the same errors as `getmany`."""
        return self._iterate()

    def _iterate(self) -> Iterator[AnyRecord]:
        background = self._background
        while True:
            try:
                record = self._next()
            except ClientClosed:
                if self.is_closed:
                    return
                raise
            yield record
            for record in self._cursor:
                if background.fork_noticed:
                    break
                yield record

    @same_doc(AsyncConsumer.getone)
    def getone(self) -> ConsumerRecord[K, V]:
        return self._next()

    @same_doc(AsyncConsumer.getmany)
    def getmany(
        self, *, timeout_ms: int | timedelta = 0, max_records: int | None = None
    ) -> dict[TopicPartition, list[ConsumerRecord[K, V]]]:

        async def get() -> dict[TopicPartition, list[AnyRecord]]:
            return await self._inner.getmany(timeout_ms=timeout_ms, max_records=max_records)

        def on_late_result(fetched: dict[TopicPartition, list[AnyRecord]]) -> None:
            self._rewind(partition_records[0] for partition_records in fetched.values())

        with self._poll_lock():
            return self._background.run_cancellable(get, on_late_result)

    @same_doc(AsyncConsumer.batches)
    def batches(
        self, *, max_records: int | None = None, timeout_ms: int | timedelta | None = None
    ) -> Iterator[ConsumerBatch[K, V]]:
        inner = self._inner.batches(max_records=max_records, timeout_ms=timeout_ms)

        async def step() -> records.ConsumerBatch[K, V] | None:
            return await anext(inner, None)

        def on_late_result(batch: records.ConsumerBatch[K, V] | None) -> None:
            self._rewind(first_per_partition(batch.records if batch is not None else ()))

        try:
            while True:
                with self._poll_lock():
                    batch = self._background.run_cancellable(step, on_late_result)
                if batch is None:
                    return
                yield ConsumerBatch(batch, self._background)
        finally:
            self._close_iterator(inner)

    @same_doc(AsyncConsumer.backwards)
    def backwards(self, count: int, *partitions: TopicPartition) -> Iterator[ConsumerRecord[K, V]]:
        inner = self._inner.backwards(count, *partitions)
        errors: list[FlyqError] = []

        async def next_chunk() -> list[AnyRecord]:
            chunk: list[AnyRecord] = []
            try:
                async for record in inner:
                    chunk.append(record)
                    if len(chunk) == _RECORDS_PER_CALL:
                        break
            except FlyqError as error:
                # The error is raised later, once the records that precede it have been yielded.
                errors.append(error)
            return chunk

        self.start()
        try:
            while chunk := self._background.run(next_chunk):
                yield from chunk
            if errors:
                raise errors.pop()
        finally:
            self._close_iterator(inner)

    # -- positions and offsets ------------------------------------------------------------------------------

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        """The partitions assigned to this consumer."""

        async def get() -> frozenset[TopicPartition]:
            return self._inner.assignment

        return self._run(get)

    assign = blocking(AsyncConsumer.assign)
    seek = in_loop(AsyncConsumer.seek)
    seek_to_beginning = blocking(AsyncConsumer.seek_to_beginning)
    seek_to_end = blocking(AsyncConsumer.seek_to_end)
    seek_to_time = blocking(AsyncConsumer.seek_to_time)
    position = blocking(AsyncConsumer.position)
    pause = in_loop(AsyncConsumer.pause)
    resume = in_loop(AsyncConsumer.resume)
    paused = in_loop(AsyncConsumer.paused)
    high_watermark = in_loop(AsyncConsumer.high_watermark)
    beginning_offsets = blocking(AsyncConsumer.beginning_offsets)
    end_offsets = blocking(AsyncConsumer.end_offsets)
    offsets_for_times = blocking(AsyncConsumer.offsets_for_times)
    skip_corrupt = in_loop(AsyncConsumer.skip_corrupt)
    lag = blocking(AsyncConsumer.lag)
    commit = blocking(AsyncConsumer.commit)
    committed = blocking(AsyncConsumer.committed)

    # -- groups -------------------------------------------------------------------------------------------

    @same_doc(GroupConsumer.subscribe)
    def subscribe(self, *topics: str | Iterable[str]) -> None:
        inner = self._inner
        if not isinstance(inner, GroupConsumer):
            raise UsageError("subscribe requires a consumer group: pass group_id to client.consumer(...)")
        self._run(inner.subscribe, *topics)

    @checked
    def run(
        self,
        handler: Handler[K, V] | ProducingHandler[K, V],
        *,
        concurrency: int = 64,
        ordering: Ordering = "key",
        retry: Retry | None = None,
        dead_letter_topic: str | None = None,
        shutdown_timeout_ms: int | timedelta = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
        exactly_once: Producer[Any, Any] | None = None,
        producer: Producer[Any, Any] | None = None,
    ) -> None:
        """Call `handler(record)` in worker threads for every record until `close()` or SIGTERM.

        Ctrl-C interrupts the call immediately; records in flight then finish in the background.

        Commits every `auto_commit_interval_ms`, never past an unfinished record. A record's handler never starts
        before the earlier records of its key (or partition) are finished, even while the run is stopping or failing.

        Args:
            handler: A plain function.
            concurrency: The maximum number of records in flight.
            ordering: `"key"` or `"partition"`: which records are handled one at a time, in order.
            retry: When to call a handler again after it raised. The default is `Retry()`.
            dead_letter_topic: The topic that receives a record after its last attempt.
            shutdown_timeout_ms: How long records in flight may take once the run is stopping.
            handle_sigterm: Stop on SIGTERM, if called in the main thread and no other signal handler is set.
            executor: A pool to use instead of `concurrency` new threads. The caller shuts it down.
            exactly_once: A producer with a `transactional_id`. The records that handlers send with it are committed
                every 100 ms, in one transaction with the dead letters and the consumer's offsets.
            producer: Passed to the handler as its `producer` argument. An attempt then succeeds only once the records
                that it sent are stored. With `exactly_once`, it must be the same producer.

        Raises:
            HandlerFailed: A record was neither handled nor sent to the dead-letter topic. It is not committed.
                Also raised if handlers that exceeded `max_poll_interval_ms` still run and prevent progress.
            UnknownTopic: The dead-letter topic does not exist. No record has been handled.
            UsageError: An argument is invalid, or the consumer has no group.
            FencedProducer: With `exactly_once`: a newer producer has the same `transactional_id`.
            TransactionAborted: With `exactly_once`: an offset was rejected, or the output of the record that
                `details` names cannot be written and was not sent to the dead-letter topic.
            OutcomeUnknown: With `exactly_once`: the last commit is not confirmed.
            FlyqError: As `getmany`.
        """
        self._background.check()
        if exactly_once is not None and not (
            isinstance(exactly_once, Producer) and exactly_once.settings.transactional_id
        ):
            raise UsageError(f"exactly_once: {NOT_TRANSACTIONAL}")
        with (
            handler_threads(handler, concurrency, executor) as options,
            self._poll_lock(),
            on_sigterm(self._stop_running, active=handle_sigterm),
        ):
            options.update(retry=retry, dead_letter_topic=dead_letter_topic, shutdown_timeout_ms=shutdown_timeout_ms)
            inner = None if exactly_once is None else exactly_once._transactional().claim()
            settings = RunSettings.of(ordering=ordering, exactly_once=inner, producer=producer, **options)
            self._run(self._inner._run_handler, handler, settings)

    def _stop_running(self) -> None:
        runner = self._inner._runner if isinstance(self._inner, GroupConsumer) else None
        if runner is not None:
            self._background.call_soon(runner._stopping.set)

    # -- internals ----------------------------------------------------------------------------------------

    def _run(self, call: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        async def invoke() -> T:  # bind the arguments inside the task, so that a TypeError reaches the caller
            return await call(*args, **kwargs)

        self._ensure_started()
        return self._background.run(invoke)

    def _ensure_started(self) -> None:
        if not self._started:
            self.start()

    def _poll_lock(self) -> _PollLock:
        """Return the lock for reading records. Raises `ClientForked`; taking the lock may raise `UsageError`."""
        self._background.check()
        self._ensure_started()
        return _PollLock(self._polling)

    def _next(self) -> AnyRecord:
        """Return the next record of the current batch, or the first of the next batch."""
        polling = self._polling
        if not polling.acquire(blocking=False):
            raise UsageError(_CONCURRENT_READ_MESSAGE)
        try:
            record = None if self._background.fork_noticed else next(iter(self._cursor), None)
            if record is None:
                self._cursor = _NO_RECORDS
                self._background.check()
                self._ensure_started()
                record, self._cursor = self._background.run_cancellable(
                    self._inner._next_records, lambda fetched: self._rewind([fetched[0]])
                )
            return record
        finally:
            polling.release()

    def _rewind(self, first_records: Iterable[AnyRecord]) -> None:
        """Rewind to the first record of each partition that an interrupted call fetched, so that none is skipped."""
        if not self._inner.is_closed:
            for record in first_records:
                self._inner._rewind_undelivered(TopicPartition(record.topic, record.partition), record.offset)

    def _close_iterator(self, inner: AsyncIterator[Any]) -> None:
        """Close an asynchronous iterator in the event loop, after the calling thread has left its `for` loop."""
        close = getattr(inner, "aclose", None)
        if close is not None and not self._background.forked:
            loop = self._background.loop
            self._background.call_soon(lambda: loop.create_task(_await_close(close)))


async def _await_close(close: Callable[[], Coroutine[Any, Any, None]]) -> None:
    await close()


class _PollLock:
    """Raises `UsageError` instead of waiting if another thread is reading records."""

    __slots__ = ("_lock",)

    def __init__(self, lock: threading.Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            raise UsageError(_CONCURRENT_READ_MESSAGE)

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class ConsumerBatch(Generic[K, V]):
    """A non-empty list of `records`, and the `offsets` that follow them."""

    __slots__ = ("_background", "_inner", "offsets", "records")

    def __init__(self, inner: records.ConsumerBatch[K, V], background: Background) -> None:
        self.records: list[ConsumerRecord[K, V]] = inner.records
        self.offsets: Offsets = inner.offsets
        self._inner = inner
        self._background = background

    @same_doc(records.ConsumerBatch.commit)
    def commit(self) -> None:
        self._background.run(self._inner.commit)


def first_per_partition(fetched: Iterable[AnyRecord]) -> list[AnyRecord]:
    """The first record of each partition."""
    first_records: dict[tuple[str, int], ConsumerRecord] = {}
    for record in fetched:
        first_records.setdefault((record.topic, record.partition), record)
    return list(first_records.values())


class ThreadListener:
    """Runs a rebalance listener's methods in a worker thread, so that they may block and call the consumer."""

    def __init__(self, listener: Any) -> None:
        check_listener(listener)
        self._listener = listener
        for name in ("on_partitions_assigned", "on_partitions_revoked", "on_partitions_lost"):
            require_plain_function(getattr(listener, name, None), f"listener's {name}")

    async def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_assigned", partitions)

    async def on_partitions_revoked(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_revoked", partitions)

    async def on_partitions_lost(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_lost", partitions)

    async def _call(self, name: str, partitions: list[TopicPartition]) -> None:
        method = getattr(self._listener, name, None)
        if method is not None:
            await asyncio.to_thread(method, partitions)


def require_plain_function(function: Any, description: str) -> None:
    """Raise `UsageError` for a coroutine function."""
    if inspect.iscoroutinefunction(function):
        raise UsageError(f"the {description} must be a plain function in flyq.sync; use flyq.connect for coroutines")


@contextmanager
def handler_threads(handler: object, concurrency: int, executor: Executor | None) -> Iterator[dict[str, Any]]:
    """Yield the options with which an asynchronous `run` calls a plain handler in a pool. Raises `UsageError`."""
    if type(concurrency) is not int or concurrency < 1:
        raise UsageError(f"concurrency must be a positive integer, not {concurrency!r}")
    require_plain_function(handler, "handler of run()")
    pool = DaemonExecutor(concurrency, "flyq-handler")
    try:
        yield {"concurrency": concurrency, "executor": pool if executor is None else executor, "handle_sigterm": False}
    finally:
        pool.shutdown()


@contextmanager
def on_sigterm(stop: Callable[[], None], *, active: bool = True) -> Iterator[None]:
    """Make SIGTERM call `stop` within the block, if in the main thread and no other handler is installed."""
    in_main = threading.current_thread() is threading.main_thread()
    if not active or not in_main or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    handler = SignalHandler(signal.SIGTERM, stop)
    try:
        yield
    finally:
        handler.remove()
