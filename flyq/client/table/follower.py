"""Loads a topic once, and keeps that copy current for as long as it can be trusted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from flyq.client.cluster.leaders import list_offsets, raise_first_error
from flyq.client.consumer.bounded import read_to_end
from flyq.client.consumer.compacted import CompleteRead, describe_replicas, describe_served, may_lack_tombstones
from flyq.client.consumer.consumer import Consumer
from flyq.client.records import ConsumerRecord
from flyq.client.table.decoder import Decoder
from flyq.client.table.entries import Entries
from flyq.client.table.progress import Progress
from flyq.client.table.settings import TableSettings
from flyq.host.allocator import release_freed_memory
from flyq.model.errors import FlyqError, InvalidConfig, TableTooLarge, UnknownTopic, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.model.messages.core import AT_LATEST, AT_MAX_TIMESTAMP, DescribeTopicsRequest, DescribeTopicsResponse
from flyq.model.settings.topic_config import BUILT_IN_RETENTION, parse_topic_config
from flyq.protocol import apis

_LARGE_BYTES = 16 * MIB
_RETENTION_KEYS = ("cleanup.policy", "retention.ms", "retention.bytes", "retention.strategy")


class ReloadNeeded(Exception):
    """The copy may differ from the topic, for the reason in the message."""


class Follower:
    """Call `load`, and then `check` repeatedly while `follow` runs. After an error of those two, discard the object.

    `on_progress` is called whenever records have been applied. `changes` collects their effects, unless it is None.
    """

    def __init__(self, consumer: Consumer, settings: TableSettings, on_progress: Callable[[], None]) -> None:
        self._consumer, self._cluster, self._settings = consumer, consumer._cluster, settings
        self._topic, self._topic_id, self._on_progress = settings.topic, 0, on_progress
        has_codecs = settings.key_deserializer is not None or settings.value_deserializer is not None
        self._decoder = Decoder(self._cluster, settings) if has_codecs else None
        self.entries = Entries()
        self.progress: dict[TopicPartition, Progress] = {}
        self.changes: list[tuple[Any, Any]] | None = None
        self.delay = ""
        """What `check` is waiting for."""
        self._starts: dict[TopicPartition, int] = {}
        self._compacted_to: dict[tuple[TopicPartition, int], int] = {}
        """By partition and broker, the offset below which tombstones had no values left when loading began."""
        self._newest: dict[TopicPartition, int] = {}
        """The highest timestamp of each partition."""
        self.interrupted: dict[TopicPartition, int] = {}
        """The value of `_newest` when a partition's fetch failed, until `check` has found that record again."""
        self._advanced = asyncio.Event()

    async def load(self, *, compares_partitions: bool) -> None:
        """Read every key. Raises `KeysMayRepeat`, or `FlyqError`."""
        consumer = self._consumer
        consumer._require_fetcher()._redirects.rack = ""  # followers are compacted at other times than `check` sees
        await self._check_topic()
        view = await self._cluster.topic(self._topic)
        tps = [TopicPartition(self._topic, number) for number in range(len(view.partitions))]
        self._topic_id, self._starts = view.topic_id, await consumer.beginning_offsets(tps)
        decodes_values = self._settings.value_deserializer is not None
        self.entries = Entries(len(tps), decodes_values=decodes_values, compares_partitions=compares_partitions)
        await consumer.assign(tps)
        led = zip(tps, view.partitions, strict=True)
        leaders = {consumer._state(tp): [each.leader] for tp, each in led if each.leader is not None}
        for tp, infos in (await describe_replicas(self._cluster, leaders)).items():
            self._compacted_to |= {(tp, broker): info.compacted_to for broker, info in infos.items() if info}
        read = await read_to_end(consumer, tps, new_read=CompleteRead)
        while not read.is_done:
            await self._apply(await read.poll())
        newest = await list_offsets(self._cluster, dict.fromkeys(tps, AT_MAX_TIMESTAMP))
        raise_first_error(newest)
        self._newest = {tp: each.timestamp for tp, each in newest.items() if not isinstance(each, FlyqError)}
        if self.entries.size > _LARGE_BYTES:
            release_freed_memory()  # of the fetch buffers, and of the dict's earlier sizes
        for tp, position in read.follow_on().items():
            self.progress[tp] = Progress(self._starts[tp])
            self.progress[tp].advance(position, 0, consumer.high_watermark(tp))
        if self._decoder is not None and self._decoder.unhashable and not self.entries.values:
            raise UsageError(
                "a table's keys must be hashable by value, but key_deserializer returns "
                f"{self._decoder.unhashable.__name__}; decode them to a tuple or a frozen class"
            )

    async def follow(self) -> None:
        """Apply new records until an error occurs."""
        fetcher = self._consumer._require_fetcher()
        while True:
            found = await self._consumer.getmany()
            states = fetcher.state.partitions.items()
            moved = [(tp, s.position, s.high_watermark) for tp, s in states if s.position > self.progress[tp].position]
            for tp, records in found.items():
                self._newest[tp] = max(self._newest[tp], *[record.timestamp for record in records])
            for tp, state in states:
                if state.last_retriable_error is not None and self._newest[tp] >= 0:
                    self.interrupted.setdefault(tp, self._newest[tp])
            for records in found.values():
                await self._apply(records)
            for tp, position, high_watermark in moved:
                self.progress[tp].advance(position, len(found.get(tp, ())), high_watermark)
            if moved:
                self._advanced.set()
                self._on_progress()
            if not found:  # a waiting poll would not return when a position passes a gap
                await fetcher.wait(None)

    async def _apply(self, records: list[ConsumerRecord]) -> None:
        decoded = None if self._decoder is None else await self._decoder.decode(records)
        self.entries.apply(records, decoded, self.changes)
        if self.entries.size > self._settings.max_bytes:
            raise TableTooLarge(
                f"the table of topic {self._topic} has stopped, because its {len(self.entries.values):,} keys exceed "
                f"max_bytes={self._settings.max_bytes}; raise that limit, or delete keys"
            )

    @property
    def is_current_topic(self) -> bool:
        """Whether the client's metadata shows the same topic and partitions as when loading began."""
        view = self._cluster.cache.topics.get(self._topic)
        return view is not None and (view.topic_id, len(view.partitions)) == (self._topic_id, len(self._starts))

    async def check(self) -> bool:
        """Wait until the entries reflect every write before this call. Return False if that is not certain yet.

        Raises `ReloadNeeded`, or a `FlyqError` after which it can be called again.
        """
        await self._check_topic()
        self._check_identity()
        starts = await self._consumer.beginning_offsets(list(self._starts))
        ends = await list_offsets(self._cluster, dict.fromkeys(self._starts, AT_LATEST), read_uncommitted=True)
        raise_first_error(ends)
        self._check_identity()
        if starts != self._starts:
            raise ReloadNeeded("records were deleted")
        await self._check_interruptions()
        try:
            async with asyncio.timeout(self._cluster.settings.request_timeout_ms / 1000):
                for tp, end in ends.items():
                    while not isinstance(end, FlyqError) and self.progress[tp].complete < end.offset:
                        self.delay = f"{tp} has not been read to offset {end.offset}, as during an open transaction"
                        self._advanced.clear()
                        await self._advanced.wait()
        except TimeoutError:  # a truncation may have lowered the end
            return False
        self.delay = ""
        return await self._check_gaps()

    def _check_identity(self) -> None:
        if not self.is_current_topic:
            view = self._cluster.cache.topics.get(self._topic)
            is_same = view is not None and view.topic_id == self._topic_id
            raise ReloadNeeded("partitions were added" if is_same else "the topic was recreated")

    async def _check_interruptions(self) -> None:
        """Brokers that start from old copies of all their disks repeat leader epochs, so no fetch reports the loss."""
        expected = dict(self.interrupted)
        for tp, found in (await self._consumer._offsets_for_times(expected)).items():
            if found is None or found.timestamp != expected[tp]:
                raise ReloadNeeded(f"{tp} may have lost records")
            del self.interrupted[tp]

    async def _check_gaps(self) -> bool:
        suspects = {tp: each.complete for tp, each in self.progress.items() if each.verified < each.complete}
        for tp, infos in (await describe_served(self._consumer, suspects)).items():
            leader = self._cluster.cache.leader(*tp)
            if leader is not None and any(broker == leader.leader and info is None for broker, info in infos.items()):
                self.delay = f"the leader of {tp} has not described its compaction"
                return False  # a reload would only add to its load
            # Another replica may have had the value of a tombstone that this one has removed.
            harmless = self._compacted_to.get((tp, min(infos)), 0) if len(infos) == 1 else 0
            if may_lack_tombstones(max(harmless, self.progress[tp].verified), list(infos.values())):
                raise ReloadNeeded(f"a tombstone in {tp} may have expired before it was read (delete.retention.ms)")
            self.progress[tp].verify(suspects[tp])
        for tp, progress in self.progress.items():
            if (state := self._consumer._state(tp)).fetch_from == progress.verified:
                state.served_by = ()  # so that a former leader is not asked about later gaps
        return True

    async def _check_topic(self) -> None:
        """Refresh the topic's metadata, and refuse settings under which it loses keys."""
        cluster, request = self._cluster, DescribeTopicsRequest([self._topic])
        await cluster.retrying(lambda: cluster.refresh([self._topic]))
        await cluster.topic(self._topic)
        response: DescribeTopicsResponse = await cluster.retrying(
            lambda: cluster.request_any_broker(apis.DESCRIBE_TOPICS, request, DescribeTopicsResponse)
        )
        if not response.topics:
            raise UnknownTopic(f"topic {self._topic!r} does not exist")
        if (topic := response.topics[0]).error:
            raise error_from_code(topic.error, topic.message, topic.details)
        config = parse_topic_config({key: each.value for key, each in topic.configs.items() if key in _RETENTION_KEYS})
        is_custom = config.deletes and config.retention_strategy not in BUILT_IN_RETENTION
        if config.expiry_ms is not None or config.size_limit is not None or is_custom:
            raise InvalidConfig(
                f"topic {self._topic} has cleanup.policy={config.cleanup_policy}, so retention would drop keys of a "
                f"table; run `flyq admin topics alter {self._topic} -c cleanup.policy=compact`"
            )
