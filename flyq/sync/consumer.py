"""The synchronous consumer, which wraps an asynchronous consumer on an event loop in a background thread.

Iteration takes whole batches from that loop, to avoid a thread switch per record.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Executor
from datetime import timedelta
from functools import partial, partialmethod
from threading import get_ident
from types import TracebackType
from typing import Any, Generic, Literal, TypeVar

from flyq.client import records
from flyq.client.arguments import check_listener, checked
from flyq.client.consumer.consumer import Consumer as AsyncConsumer
from flyq.client.coroutines import run_blocking
from flyq.client.group.consumer import GroupConsumer
from flyq.client.handlers.settings import RunSettings
from flyq.client.options import Ordering
from flyq.client.producer.callers import current_caller
from flyq.client.producer.producer import NOT_TRANSACTIONAL
from flyq.client.records import (
    AnyRecord,
    BatchHandler,
    ConsumerRecord,
    Handler,
    Offsets,
    ProducingBatchHandler,
    ProducingHandler,
)
from flyq.client.retry import Retry
from flyq.client.settings import ConsumerSettings
from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.host.console.signals import on_sigterm
from flyq.model.errors import ClientClosed, FlyqError, UsageError
from flyq.model.ids import TopicPartition
from flyq.records.type_variables import K, V
from flyq.sync.boundary import Background, Call
from flyq.sync.connection import Connection, Start
from flyq.sync.producer import Producer
from flyq.sync.wrappers import arguments, blocking, in_loop, same_doc

T = TypeVar("T")

_RECORDS_PER_CALL = 500
"""The number of records that `backwards` and `lookup` fetch per call into the event loop."""

_NO_RECORDS: Iterable[AnyRecord] = ()


class Consumer(Generic[K, V]):
    """A blocking consumer. Create it with `client.consumer(...)` and use it in `with`.

    It starts on first use. Only one thread at a time may read records; any thread may call the other methods.
    """

    def __init__(self, client: object, connection: Connection, inner: AsyncConsumer[K, V]) -> None:
        self._client = client  # keeps the client alive, because a client closes when it is garbage collected
        self._connection, self._background = connection, connection.background
        self._inner = inner
        self._start = Start(connection.background)
        self._latest_read: Call[Any] | None = None
        self._cursor = _NO_RECORDS
        """The records of the current batch that have not been returned yet."""
        self._reader: int | None = None
        """The thread that last asked for a single record."""
        connection.close_when_dropped(self, lambda: not inner.is_closed, inner.aclose)

    # -- lifecycle ----------------------------------------------------------------------------------------

    @property
    def settings(self) -> ConsumerSettings:
        """The effective settings."""
        return self._inner.settings

    def __enter__(self) -> Consumer[K, V]:
        self._connection.enter(self.start, self._inner.aclose)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cursor = _NO_RECORDS
        if not self._inner._has_ended:
            self._connection.close_part(partial(self._inner._leave, kind, is_reader=self._reader == get_ident()))

    def start(self) -> None:
        """Resolve topics and start positions, and begin prefetching, unless already started.

        Raises:
            UnknownTopic: A topic does not exist.
            RequestTimedOut: A start position could not be resolved in time.
            TimeoutError: An enclosing `flyq.sync.timeout` expired.
        """
        self._background.check_process()
        if not self._start.is_done:
            self._connection.run("starting the consumer", self._start.join, self._inner.start)

    def close(self) -> None:
        """Stop reading. A group consumer makes its final automatic commit and leaves within `close_timeout_ms`.

        If `run` is active with a `shutdown_timeout_ms` above the default, its handlers get that time first.
        In one of those handlers, this only begins closing, and `run` returns once the consumer is closed.
        Iteration in another thread ends, and other calls in progress raise `ClientClosed`. In a forked child, this does
        nothing to an inherited consumer.
        """
        self.__exit__(GeneratorExit, None, None)

    @property
    def is_closed(self) -> bool:
        """Whether the consumer is closed."""
        return self._inner.is_closed

    # -- records ------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[ConsumerRecord[K, V]]:
        """Yield records until the consumer is closed. Raises the same errors as `getmany`."""
        return self._iterate()

    # Each method takes its result in its own frame, because a helper would add a call before the return; see `Call`.

    def _iterate(self) -> Iterator[AnyRecord]:
        background = self._background
        while True:
            self._reader = get_ident()
            for record in _NO_RECORDS if background.fork_noticed else self._cursor:
                yield record
                if background.fork_noticed:
                    break
            try:
                result = self._read("iteration", self._inner._next_records, lambda fetched: fetched[:1])
            except ClientClosed:
                if self.is_closed:
                    return
                raise
            try:
                record, cursor = result[0]
                del result[0]  # No call from here until the caller has the record.
            except IndexError:
                continue
            self._cursor = cursor
            yield record

    @same_doc(AsyncConsumer.getone)
    def getone(self) -> ConsumerRecord[K, V]:
        self._reader = get_ident()
        while True:
            for record in _NO_RECORDS if self._background.fork_noticed else self._cursor:
                return record
            result = self._read("getone()", self._inner._next_records, lambda fetched: fetched[:1])
            try:
                record, cursor = result[0]
                del result[0]  # No call from here until the caller has the record.
            except IndexError:
                continue
            self._cursor = cursor
            return record

    @same_doc(AsyncConsumer.getmany)
    def getmany(
        self, *, timeout_ms: int | timedelta = 0, max_records: int | None = None
    ) -> dict[TopicPartition, list[ConsumerRecord[K, V]]]:
        get = partial(self._inner.getmany, timeout_ms=timeout_ms, max_records=max_records)
        while True:
            result = self._read("getmany()", get, lambda fetched: [found[0] for found in fetched.values()])
            try:
                fetched = result[0]
                del result[0]  # No call from here until the caller has the records.
            except IndexError:
                continue
            return fetched

    @same_doc(AsyncConsumer.batches)
    def batches(
        self, *, max_records: int | None = None, timeout_ms: int | timedelta | None = None
    ) -> Iterator[ConsumerBatch[K, V]]:
        inner = self._inner.batches(max_records=max_records, timeout_ms=timeout_ms)

        async def step() -> records.ConsumerBatch[K, V] | None:
            return await anext(inner, None)

        while True:
            result = self._read("batches()", step, lambda batch: () if batch is None else batch.records)
            for found in result[:]:
                if found is None:
                    return
                batch = ConsumerBatch(found, self._background, self)
                try:
                    del result[0]  # No call from here until the caller has the batch.
                except IndexError:
                    continue
                yield batch

    @same_doc(AsyncConsumer.backwards)
    def backwards(self, count: int, *partitions: TopicPartition) -> Iterator[ConsumerRecord[K, V]]:
        inner = self._inner.backwards(count, *partitions)
        self.start()
        yield from in_chunks(self._connection, "backwards()", inner)

    # -- positions and offsets ------------------------------------------------------------------------------

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        """The partitions assigned to this consumer."""
        return frozenset(self._run("assignment", lambda: self._inner.assignment))

    assign = blocking(AsyncConsumer.assign, marks_processed=True)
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
    commit = blocking(AsyncConsumer.commit, marks_processed=True)
    committed = blocking(AsyncConsumer.committed)

    # -- groups -------------------------------------------------------------------------------------------

    @same_doc(GroupConsumer.subscribe)
    def subscribe(self, *topics: str | Iterable[str]) -> None:
        inner = self._inner
        if not isinstance(inner, GroupConsumer):
            raise UsageError("subscribe requires a consumer group: pass group_id to client.consumer(...)")
        self._run("subscribe()", partial(inner.subscribe, *topics))

    @same_doc(AsyncConsumer.run)
    @checked
    def run(
        self,
        handler: Handler[K, V] | ProducingHandler[K, V] | BatchHandler[K, V] | ProducingBatchHandler[K, V],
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
        context_scope: Literal["call", "thread", "shared"] = "call",
        batch_size: int | None = None,
        batch_wait_ms: int | timedelta = 0,
        rate_limit: str | None = None,
    ) -> None:
        options = arguments(locals())
        if exactly_once is not None:
            if not (isinstance(exactly_once, Producer) and exactly_once.settings.transactional_id):
                raise UsageError(f"exactly_once: {NOT_TRANSACTIONAL}")
            options["exactly_once"] = exactly_once._transactional().claim()
        run_handler(self._connection, self._inner, self._prepare_read, **options)

    # -- internals ----------------------------------------------------------------------------------------

    def _run(self, what: str, function: Callable[[], Any], *, marks_processed: bool = False) -> Any:
        """`marks_processed` says that the call counts all returned records as processed, whichever thread read them."""

        def call() -> Any:
            if marks_processed and (read := self._latest_read) is not None and read.result:
                read.take_back()
            return function()

        self.start()
        return self._connection.run(what, call)

    def _prepare_read(self) -> None:
        self.start()
        if (earlier := self._latest_read) is not None:
            if earlier.is_waiting:
                raise UsageError("another thread or call is reading from this consumer; use one consumer per thread")
            if earlier.result:
                self._background.call_soon(earlier.take_back)
        self._cursor = _NO_RECORDS

    def _read(
        self, what: str, read: Callable[[], Coroutine[Any, Any, T]], records_of: Callable[[T], Iterable[Any]]
    ) -> list[T]:
        """Run a read, and return the list from which to take its result. `records_of` lists the records to rewind."""
        self._prepare_read()
        self._inner._blocking_reader = current_caller()
        self._latest_read = call = self._connection.call(what, read, partial(_rewind, self._inner, records_of))
        call.run()
        return call.result


def _rewind(consumer: AsyncConsumer[Any, Any], records_of: Callable[[T], Iterable[AnyRecord]], result: T) -> None:
    """Rewind to the first record of each partition in a result that the application never received."""
    first_offsets: dict[TopicPartition, int] = {}
    for record in () if consumer.is_closed else records_of(result):
        first_offsets.setdefault(TopicPartition(record.topic, record.partition), record.offset)
    for partition, offset in first_offsets.items():
        consumer._rewind_undelivered(partition, offset)


def in_chunks(connection: Connection, what: str, source: AsyncIterator[T]) -> Iterator[T]:
    """Iterate over an asynchronous generator, with one call for many items. The loop closes it once it is dropped."""
    errors: list[FlyqError] = []

    async def next_chunk() -> list[T]:
        chunk: list[T] = []
        try:
            async for item in source:
                chunk.append(item)
                if len(chunk) == _RECORDS_PER_CALL:
                    break
        except FlyqError as error:
            errors.append(error)  # raised once the items that precede it have been yielded
        return chunk

    while chunk := connection.run(what, next_chunk):
        yield from chunk
    if errors:
        raise errors.pop()


class ConsumerBatch(Generic[K, V]):
    """A non-empty list of `records`, and the `offsets` that follow them."""

    __slots__ = ("_background", "_consumer", "_inner", "offsets", "records")

    def __init__(self, inner: records.ConsumerBatch[K, V], background: Background, consumer: Any = None) -> None:
        self.records: list[ConsumerRecord[K, V]] = inner.records
        self.offsets: Offsets = inner.offsets
        self._inner, self._background = inner, background
        self._consumer = consumer  # keeps it alive, because it closes when it is garbage collected

    @same_doc(records.ConsumerBatch.commit)
    def commit(self) -> None:
        explain = str if self._consumer is None else self._consumer._connection.explain
        Call(self._background, self._inner.commit, "commit()", explain).run()


class ThreadListener:
    """Runs a rebalance listener's methods in a worker thread, so that they may block and call the consumer."""

    def __init__(self, listener: Any) -> None:
        check_listener(listener)
        self._listener = listener
        for name in ("on_partitions_assigned", "on_partitions_revoked", "on_partitions_lost"):
            require_plain_function(getattr(listener, name, None), f"listener's {name}")

    async def _call(self, name: str, partitions: list[TopicPartition]) -> None:
        if (method := getattr(self._listener, name, None)) is not None:
            await asyncio.to_thread(run_blocking, method, partitions)

    on_partitions_assigned = partialmethod(_call, "on_partitions_assigned")
    on_partitions_revoked = partialmethod(_call, "on_partitions_revoked")
    on_partitions_lost = partialmethod(_call, "on_partitions_lost")


def require_plain_function(function: Any, description: str) -> None:
    """Raise `UsageError` for a coroutine function."""
    if inspect.iscoroutinefunction(function):
        raise UsageError(f"the {description} must be a plain function in flyq.sync; use flyq.connect for coroutines")


def run_handler(
    connection: Connection, reader: Any, start: Callable[[], None], handler: Any, handle_sigterm: bool, **options: Any
) -> None:
    """The `run` method of a consumer or worker: that of the asyncio `reader`, with a plain handler in threads."""

    def stop() -> None:
        if (runner := getattr(reader, "_runner", None)) is not None:
            runner._stopping.set()

    if type(concurrency := options["concurrency"]) is not int or concurrency < 1:
        raise UsageError(f"concurrency must be a positive integer, not {concurrency!r}")
    require_plain_function(handler, "handler of run()")
    if concurrency == 1 and options["context_scope"] == "call":
        # The caller only waits, so no two threads use its session at once, and it may commit the handlers' work.
        options["context_scope"] = "shared"
    start()
    with DaemonExecutor(concurrency, "flyq-handler") as pool:
        options["executor"] = pool if options["executor"] is None else options["executor"]
        with on_sigterm(partial(connection.background.call_soon, stop), active=handle_sigterm):
            connection.run("run()", reader._run_handler, handler, RunSettings.of(handle_sigterm=False, **options))
