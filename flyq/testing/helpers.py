"""The helper methods that `FlyqBroker` and `FlyqCluster` share."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from datetime import timedelta
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from flyq.client.admin.admin import Admin
from flyq.client.api import Client, connect
from flyq.client.arguments import to_seconds, wrong_type
from flyq.client.consumer.bounded import BoundedRead
from flyq.client.consumer.lag import OffsetLag
from flyq.client.options import IsolationLevel, SendOptions, TopicConfigs
from flyq.client.records import ConsumerRecord, RecordMetadata
from flyq.client.serialization import Deserializer, RecordDeserializer
from flyq.model.errors import BrokerUnreachable, FlyqError, UnknownGroup, UnknownTopic, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.names import is_internal
from flyq.records.type_variables import K, V
from flyq.testing.loop_thread import LoopThread
from flyq.testing.silent import SilentNotifier

P = ParamSpec("P")
T = TypeVar("T")

TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 0.02
_GRACE_SECONDS = 5.0
"""How long the last attempt may run past the timeout, so that even `timeout=0` checks the condition once."""
_RECORDS_SHOWN = 5


class ConditionNotMet(Exception):
    """The awaited condition does not hold yet. The message describes the current state."""


class AsyncHelpers:
    """The awaitable form of the helpers, usable from any asyncio event loop."""

    def __init__(self, addresses: Callable[[], Sequence[str]]) -> None:
        self._addresses = addresses

    async def create_topic(self, name: str, partitions: int = 1, *, configs: TopicConfigs | None = None) -> None:
        """Create a topic and wait until it accepts writes.

        Args:
            name: The topic name.
            partitions: The number of partitions.
            configs: Topic configuration, such as `{"cleanup.policy": "compact"}`.

        Raises:
            TopicExists: The topic already exists.
        """
        require_name("name", name)
        async with self._connect() as client:
            await client.admin.create_topics({name: {"num_partitions": partitions, "configs": configs or {}}})

    async def send(self, /, topic: str, value: bytes | None, **options: Unpack[SendOptions]) -> RecordMetadata:
        """Write one record and wait for the acknowledgement.

        Args:
            topic: An existing topic.
            value: The record's value.
            **options: `key`, `headers`, `partition` and `timestamp`, as for `Producer.send`.

        Returns:
            The record's partition and offset.
        """
        async with self._connect() as client, client.producer() as producer:
            return await producer.send_and_wait(topic, value, **options)

    async def read_records(
        self,
        topic: str,
        count: int = 0,
        *,
        timeout: float | timedelta = TIMEOUT_SECONDS,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
    ) -> list[ConsumerRecord[K, V]]:
        """Read the committed records of a whole topic, without joining a group.

        Args:
            topic: The topic name.
            count: Wait until the topic exists and has at least this many records.
            timeout: The maximum wait in seconds.
            key_deserializer: A codec, or a function that converts a key from bytes.
            value_deserializer: The same for values.

        Returns:
            All records, even if there are more than `count`, ordered by partition and offset.

        Raises:
            TimeoutError: There were too few records. The error message shows the last records found.
            UndecodableRecord: A deserializer failed.
            UnknownTopic: The topic does not exist and `count` is 0.
            UsageError: `count` is not a non-negative integer.
        """
        require_name("topic", topic)
        if not isinstance(count, int) or count < 0:
            raise UsageError(f"count must be a non-negative integer, not {count!r}")
        by_partition: dict[TopicPartition, list[ConsumerRecord]] = {}

        async def check(client: Client) -> list[ConsumerRecord]:
            if count:
                await _require_topics(client.admin, [topic])
            await _read_new_records(client, topic, by_partition)
            records = [record for tp in sorted(by_partition) for record in by_partition[tp]]
            if len(records) < count:
                lines = [
                    f"\n  {topic}-{r.partition} offset {r.offset}: key={r.key!r:.80} value={r.value!r:.200}"
                    for r in records[-_RECORDS_SHOWN:]
                ]
                raise ConditionNotMet(f"found {len(records)}{''.join(lines)}")
            return records

        found: list[Any] = await self._wait(f"{count or 'the'} record(s) in topic {topic!r}", check, timeout)
        if key_deserializer is None and value_deserializer is None:
            return found
        async with self._connect() as client:
            deserializer = RecordDeserializer(key_deserializer, value_deserializer, client._access)
            return [await deserializer.deserialize_waiting(record, TIMEOUT_SECONDS) for record in found]

    async def wait_for_group(self, group: str, *topics: str, timeout: float | timedelta = TIMEOUT_SECONDS) -> None:
        """Wait until a group of FlyQ or Kafka consumers has committed offsets up to the end of every partition.

        Args:
            group: The group ID.
            *topics: The topics to check. By default, those that the group subscribes to or has offsets for.
            timeout: The maximum wait in seconds.

        Raises:
            TimeoutError: The group did not catch up. The message shows its state and the lagging partitions.
            UsageError: A topic is not a string.
        """
        if not all(isinstance(topic, str) for topic in topics):
            raise UsageError(f"topics must be separate string arguments, not {topics!r}")
        await self._wait(f"group {group!r} to catch up", lambda c: _require_no_lag(c.admin, group, topics), timeout)

    @contextlib.asynccontextmanager
    async def _connect(self, address: str = "") -> AsyncIterator[Client]:
        addresses = address or self._addresses()
        if not addresses:
            raise UsageError("no test broker is running; start one with `with`, `restart` or `resume`")
        client = connect(addresses, client_id="flyq-testing")
        client.events = SilentNotifier()
        async with client:
            yield client

    async def _wait(
        self,
        goal: str,
        check: Callable[[Client], Coroutine[Any, Any, T]],
        timeout: float | timedelta,
        address: str = "",
    ) -> T:
        """Repeat `check` while it raises `ConditionNotMet` or a transient error."""
        timeout = to_seconds(timeout)
        if not isinstance(timeout, int | float) or not timeout >= 0:
            raise UsageError(f"timeout must be a non-negative number of seconds, not {timeout!r}")
        loop = asyncio.get_running_loop()
        deadline, observed = loop.time() + timeout, "no broker responded"
        client: Client | None = None
        with contextlib.suppress(TimeoutError):
            async with contextlib.AsyncExitStack() as stack, asyncio.timeout(timeout + _GRACE_SECONDS):
                while True:
                    try:
                        client = client or await stack.enter_async_context(self._connect(address))
                        return await check(client)
                    except ConditionNotMet as pending:
                        observed = str(pending)
                    except FlyqError as error:
                        if isinstance(error, UnknownTopic) or not (
                            error.retriable or isinstance(error, BrokerUnreachable)
                        ):
                            raise
                        observed = error.message
                    if loop.time() >= deadline:
                        break
                    await asyncio.sleep(_POLL_SECONDS)
        __tracebackhide__ = True
        raise TimeoutError(f"timed out after {timeout:g} s waiting for {goal}: {observed}")


def require_name(parameter: str, value: object) -> None:
    """Raise `UsageError` unless `value` is a string."""
    if not isinstance(value, str):
        raise wrong_type(parameter, "str", value)


async def _require_topics(admin: Admin, topics: Sequence[str]) -> None:
    existing = {topic.name for topic in await admin.list_topics()}
    if missing := [name for name in topics if name not in existing]:
        others = sorted(name for name in existing if not is_internal(name))
        raise ConditionNotMet(f"topic {missing[0]!r} does not exist; existing topics: {others}")


async def _offset_ranges(
    admin: Admin, topics: Sequence[str], isolation_level: IsolationLevel
) -> dict[TopicPartition, range]:
    """The offsets of each non-empty partition."""
    partitions = [TopicPartition(state.topic, state.partition) for state in await admin.describe_partitions(topics)]
    starts = await admin.list_offsets(dict.fromkeys(partitions, "earliest"))
    ends = await admin.list_offsets(dict.fromkeys(partitions, "latest"), isolation_level=isolation_level)
    return {tp: offsets for tp in partitions if (offsets := range(starts[tp].offset, ends[tp].offset))}


async def _read_new_records(
    client: Client, topic: str, by_partition: dict[TopicPartition, list[ConsumerRecord]]
) -> None:
    """Add the topic's unread records, up to the end offsets, to `by_partition`."""
    for tp, offsets in (await _offset_ranges(client.admin, [topic], "read_committed")).items():
        records = by_partition.setdefault(tp, [])
        start = records[-1].offset + 1 if records else offsets.start
        if start < offsets.stop:
            async with client.consumer(partitions=[tp], auto_offset_reset="earliest", fetch_max_wait_ms=10) as consumer:
                read = BoundedRead(consumer, {tp: start}, {tp: offsets.stop})
                while not read.is_done:
                    records += await read.poll()


async def _require_no_lag(admin: Admin, name: str, topics: Sequence[str]) -> None:
    try:
        [group] = (await admin.describe_groups([name])).values()
    except UnknownGroup:
        others = [listing.group.decode(errors="replace") for listing in await admin.list_groups()]
        raise ConditionNotMet(f"the group does not exist; existing groups: {others}") from None
    state = f"the group is {group.state} with {len(group.members)} member(s)"
    if not topics:
        used = {tp.topic for tp in group.offsets}
        for member in group.members:
            used.update(member.topics, (tp.topic for tp in member.assigned))
        topics = sorted(used & {topic.name for topic in await admin.list_topics()})
        if not topics:
            raise ConditionNotMet(f"{state} and subscribes to no existing topic")
    await _require_topics(admin, topics)
    committed = {tp: commit.offset for tp, commit in group.offsets.items()}
    ranges = await _offset_ranges(admin, topics, "read_uncommitted")
    behind = {tp: committed.get(tp, 0) for tp, offsets in ranges.items() if committed.get(tp, -1) < offsets.stop}
    # Measure the lag in records, because the remaining offsets may hold none, for example only a transaction marker.
    lags = await admin._groups.measure_lag(behind, timeout=_GRACE_SECONDS)
    lagging = [
        f"\n  {tp.topic}-{tp.partition}: committed {committed.get(tp, 'nothing')}, end offset {ranges[tp].stop}"
        for tp in behind
        if not isinstance(found := lags.get(tp), OffsetLag) or found.lag
    ]
    if lagging:
        raise ConditionNotMet(state + "".join(lagging))


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Turn a method of `Helpers.aio` into a blocking method of `Helpers`."""

    @functools.wraps(method)
    def call(self: Helpers, /, *args: P.args, **kwargs: P.kwargs) -> T:
        __tracebackhide__ = True
        future = self._thread.submit(method(self.aio, *args, **kwargs))
        try:
            return future.result()
        except TimeoutError as error:
            if asyncio._get_running_loop() is not None:
                error.add_note(f"This call blocked the test's event loop; await .aio.{method.__name__}(...) instead.")
            raise error.with_traceback(None) from None
        finally:
            future.cancel()

    return call


class Helpers:
    """A context manager with the blocking form of the helpers."""

    bootstrap_servers = ""
    """The addresses for `flyq.connect`, set when the `with` block is entered."""
    kafka_bootstrap_servers = ""
    """The value of `bootstrap.servers` for Kafka clients, set when the `with` block is entered."""
    registry_url = ""
    """The URL of the schema registry, set when the `with` block is entered."""
    aio: AsyncHelpers
    """The same helpers as coroutines."""
    _thread: LoopThread[None]

    create_topic = blocking(AsyncHelpers.create_topic)
    send = blocking(AsyncHelpers.send)
    read_records = blocking(AsyncHelpers.read_records)
    wait_for_group = blocking(AsyncHelpers.wait_for_group)

    def __enter__(self) -> Self:
        self._thread.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        self._thread.__exit__()

    async def __aenter__(self) -> Self:
        await self._thread.__aenter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._thread.__aexit__()
