"""The consumer for threads: whole batches are lent to the one that iterates, so a record costs no call."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Executor
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from flyq.client import records
from flyq.client.consumer.consumer import Consumer as AsyncConsumer
from flyq.client.consumer.groupless import Handler
from flyq.client.group.consumer import GroupConsumer
from flyq.client.records import ConsumerRecord
from flyq.client.retry import Retry
from flyq.client.settings import ConsumerSettings
from flyq.host.clock import SystemClock
from flyq.model.errors import ClientClosed, UsageError
from flyq.model.ids import TopicPartition
from flyq.sync.background import Background
from flyq.sync.batch_cursor import BatchCursor
from flyq.sync.batches import ConsumerBatch, first_of_each
from flyq.sync.consumer_calls import ConsumerCalls
from flyq.sync.executor import DaemonExecutor
from flyq.sync.handlers import refuse_coroutine
from flyq.sync.sigterm import on_sigterm

if TYPE_CHECKING:
    from flyq.sync.client import Client

P = ParamSpec("P")
T = TypeVar("T")

_SETTLE_SECONDS = 0.05
"""A thread that works longer on what it was lent says after that how far it has come."""
_AT_ONCE = 500
"""Records that `backwards` brings with one call into the loop."""

_BUSY = "another thread is asking for records of this consumer; one at a time may"

_now = SystemClock().monotonic


class Consumer(ConsumerCalls):
    """Made by `client.consumer(...)`; a context manager, and started by its first use if that comes before. One thread
    at a time may ask it for records; the other methods may be called from any."""

    def __init__(self, client: Client, background: Background, inner: AsyncConsumer) -> None:
        self._client = client
        self._background = background
        self._inner = inner
        self._started = False
        self._start_lock = threading.Lock()
        self._asking = threading.Lock()
        self._lent: BatchCursor | None = None
        self._due = 0.0

    # -- life ---------------------------------------------------------------------------------------------

    @property
    def settings(self) -> ConsumerSettings:
        """With defaults."""
        return self._inner.settings

    def __enter__(self) -> Consumer:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._background.forked and not self._inner.is_closed:
            self._background.run(self._finish, kind)

    def start(self) -> None:
        """Find the topics and where to start; then prefetching begins. Done by the first use, too. Raises
        `UnknownTopic` and such, and `RequestTimedOut` when a position cannot be found in time."""
        self._background.check()
        with self._start_lock:
            if not self._started:
                self._background.run(self._inner.start)
                self._started = True

    def close(self) -> None:
        """Stop reading; a consumer of a group commits what is done and leaves, within `close_timeout_ms`. A `for` over
        the consumer in another thread ends; other calls under way raise `ClientClosed`. Of a parent's consumer nothing
        is closed in a forked child."""
        if not self._background.forked and not self._inner.is_closed:
            self._background.run(self._finish, GeneratorExit)

    async def _finish(self, kind: type[BaseException] | None) -> None:
        """`kind` None: the block was left well, so what is in hand is done."""
        self._settle()
        self._lent = None
        await self._inner.__aexit__(kind, None, None)

    @property
    def is_closed(self) -> bool:
        """Nothing can be read any more."""
        return self._inner.is_closed

    # -- records ------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[ConsumerRecord]:
        """Records as they come, for ever; ends when the consumer is closed. Raises as `getmany`."""
        return self._iterate()

    def _iterate(self) -> Iterator[ConsumerRecord]:
        while True:
            try:
                record = self._next()
            except ClientClosed:
                if self.is_closed:
                    return
                raise
            yield record

    def getone(self) -> ConsumerRecord:
        """The next record; waits for one. Raises as `getmany`."""
        return self._next()

    def getmany(
        self, *, timeout_ms: int = 0, max_records: int | None = None
    ) -> dict[TopicPartition, list[ConsumerRecord]]:
        """Records that are there, at most `max_records` (default `max_poll_records`); waits up to `timeout_ms` for
        the first. Empty when there are none: never an error. Raises `CorruptBatch` (see `skip_corrupt`),
        `OffsetOutOfRange`, `UnknownTopic` and other errors that no retry can help, `ClientClosed`."""

        async def get() -> dict[TopicPartition, list[ConsumerRecord]]:
            self._settle()
            self._lent = None
            return await self._inner.getmany(timeout_ms=timeout_ms, max_records=max_records)

        def unwanted(found: dict[TopicPartition, list[ConsumerRecord]]) -> None:
            self._take_back(of_one[0] for of_one in found.values())

        with self._alone():
            return self._background.run_taking(get, unwanted)

    def batches(self, *, max_records: int | None = None, timeout_ms: int | None = None) -> Iterator[ConsumerBatch]:
        """Lists of records, for ever: as soon as `max_records` are there (default `max_poll_records`), or
        `timeout_ms` after the first of them came (None = whatever is there). Never an empty one. Raises as
        `getmany`; ends when the consumer is closed."""
        inner = self._inner.batches(max_records=max_records, timeout_ms=timeout_ms)

        async def step() -> records.ConsumerBatch | None:
            self._settle()
            self._lent = None
            return await anext(inner, None)

        def unwanted(batch: records.ConsumerBatch | None) -> None:
            self._take_back(first_of_each(batch.records if batch is not None else ()))

        try:
            while True:
                with self._alone():
                    batch = self._background.run_taking(step, unwanted)
                if batch is None:
                    return
                yield ConsumerBatch(batch, self._background)
        finally:
            self._end(inner)

    def backwards(self, count: int, *partitions: TopicPartition) -> Iterator[ConsumerRecord]:
        """The last `count` records of these partitions (none = all that are assigned), newest first: within a
        partition by offset, between them by timestamp. Positions do not move."""
        inner = self._inner.backwards(count, *partitions)

        async def some() -> list[ConsumerRecord]:
            found: list[ConsumerRecord] = []
            async for record in inner:
                found.append(record)
                if len(found) == _AT_ONCE:
                    break
            return found

        self.start()
        try:
            while found := self._background.run(some):
                yield from found
        finally:
            self._end(inner)

    # -- groups -------------------------------------------------------------------------------------------

    def subscribe(self, *topics: str) -> None:
        """Share the partitions of these topics from now on, instead of those before. For members."""
        inner = self._inner
        if not isinstance(inner, GroupConsumer):
            raise UsageError("subscribe is for consumers of a group: give group_id to client.consumer(...)")
        self._run(inner.subscribe, *topics)

    def run(
        self,
        handler: Handler,
        *,
        concurrency: int = 64,
        ordering: str = "key",
        retry: Retry | None = None,
        dead_letter_topic: str | None = None,
        shutdown_timeout_ms: int = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
    ) -> None:
        """Call `handler(record)` in worker threads for every record until `close()` or SIGTERM.

        Ctrl-C interrupts the call immediately; records in flight then finish in the background.

        Commits every `auto_commit_interval_ms`, never past an unfinished record. A record does not start before the
        earlier ones of its key (or partition) are finished, however the run ends.

        Args:
            handler: A plain function.
            concurrency: The maximum number of records in flight.
            ordering: `"key"` or `"partition"`: which records are handled one at a time, in order.
            retry: When to call a handler again after it raised. The default is `Retry()`.
            dead_letter_topic: The topic that receives a record after its last attempt.
            shutdown_timeout_ms: How long records in flight may take once the run is stopping.
            handle_sigterm: Stop on SIGTERM, if called in the main thread and no other handler is installed.
            executor: A pool to use instead of `concurrency` new threads. The caller shuts it down.

        Raises:
            HandlerFailed: A record was neither handled nor sent to the dead-letter topic. It is not committed.
            UnknownTopic: The dead-letter topic does not exist. No record has been handled.
            FlyqError: As `getmany`.
        """
        self._background.check()
        if type(concurrency) is not int or concurrency < 1:
            raise UsageError(f"concurrency is a number from 1 on, not {concurrency!r}")
        refuse_coroutine(handler, "handler of run()")
        pool = DaemonExecutor(concurrency, "flyq-handler")
        try:
            with self._alone(), on_sigterm(self._stop_running, active=handle_sigterm):
                self._run(
                    self._inner.run,
                    handler,
                    concurrency=concurrency,
                    ordering=ordering,
                    retry=retry,
                    dead_letter_topic=dead_letter_topic,
                    shutdown_timeout_ms=shutdown_timeout_ms,
                    handle_sigterm=False,
                    executor=pool if executor is None else executor,
                )
        finally:
            pool.shutdown()

    def _stop_running(self) -> None:
        runner = self._inner._runner if isinstance(self._inner, GroupConsumer) else None
        if runner is not None:
            self._background.tell(runner._stopping.set)

    # -- how ----------------------------------------------------------------------------------------------

    def _run(self, call: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        async def settled() -> T:
            self._settle()
            return await call(*args, **kwargs)

        self._ready()
        return self._background.run(settled)

    def _do(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        async def settled() -> T:
            self._settle()
            return function(*args, **kwargs)

        self._ready()
        return self._background.run(settled)

    def _ready(self) -> None:
        if not self._started:
            self.start()

    def _alone(self) -> _Alone:
        """For a call that asks for records. Raises `UsageError` when another thread does, `ClientForked`."""
        self._background.check()
        self._ready()
        return _Alone(self._asking)

    def _next(self) -> ConsumerRecord:
        """The next of the records lent, else the first of the next batch."""
        asking = self._asking
        if not asking.acquire(blocking=False):
            raise UsageError(_BUSY)
        try:
            lent = self._lent
            record = lent.hand_next() if lent is not None and not self._background.forked else None
            if record is None:
                self._background.check()
                self._ready()
                record = self._background.run_taking(self._lend, lambda record: self._take_back([record]))
                self._due = _now() + _SETTLE_SECONDS
            elif _now() >= self._due:
                self._background.tell(self._settle)
                self._due = _now() + _SETTLE_SECONDS
            return record
        finally:
            asking.release()

    async def _lend(self) -> ConsumerRecord:
        self._settle()
        self._lent = None
        record = None
        while record is None:
            self._inner._begin_call()
            chunk = await self._inner._next_chunk(None)
            if chunk is not None:
                lent = BatchCursor(chunk, self._inner)
                record = lent.hand_next()
                lent.settle()
        self._lent = lent
        return record

    def _settle(self) -> None:
        if self._lent is not None:
            self._lent.settle()

    def _take_back(self, firsts: Iterable[ConsumerRecord]) -> None:
        """A call was interrupted while its result came: the records are handed out again."""
        for record in firsts:
            tp = TopicPartition(record.topic, record.partition)
            if not self._inner.is_closed and tp in self._inner.assignment:
                self._inner.seek(tp, record.offset)

    def _end(self, inner: AsyncIterator[Any]) -> None:
        """The thread left a `for`: let the loop end its side."""
        close = getattr(inner, "aclose", None)
        if close is not None and not self._background.forked:
            loop = self._background.loop
            self._background.tell(lambda: loop.create_task(_ended(close)))


async def _ended(close: Callable[[], Coroutine[Any, Any, None]]) -> None:
    await close()


class _Alone:
    """Holds the right to ask for records."""

    __slots__ = ("_lock",)

    def __init__(self, lock: threading.Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            raise UsageError(_BUSY)

    def __exit__(self, *_: object) -> None:
        self._lock.release()
