"""Warns HTTP producers if another hash than the topic's partitioner has placed the keys of a compacted topic."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import FlyqError
from flyq.model.messages import core as m
from flyq.model.security import Operation
from flyq.protocol import apis
from flyq.records.decoding import budget
from flyq.records.header import ALL_FORMATS
from flyq.records.key_mismatch import WRITE_SAMPLE, hash_of, mismatch_warning
from flyq.records.key_sample import KeySample

_log = logging.getLogger("flyq.gateway")

_VALID_SECONDS = 60.0
"""A sample is repeated after this time. For as long again, requests use the old result and do not wait for the new."""
_MAX_ENTRIES = 1000


@dataclass(slots=True)
class _Entry:
    started: float
    task: asyncio.Task[str | None]
    previous: str | None
    has_previous: bool


class KeyHashWarnings:
    """Samples keys with each user's own permissions. `compacts` says whether a topic is compacted."""

    def __init__(self, dispatch: RequestDispatcher, compacts: Callable[[str], bool], now: Callable[[], float]) -> None:
        self._dispatch, self._compacts, self._now = dispatch, compacts, now
        self._entries: dict[tuple[str, tuple[Operation, ...], int, int, str], _Entry] = {}
        self._tasks: set[asyncio.Task[str | None]] = set()

    def applies_to(self, topic: m.TopicInfo) -> bool:
        return len(topic.partitions) > 1 and self._compacts(topic.name) and hash_of(topic.partitioner) is not None

    async def warning(self, request: web.Request, topic: m.TopicInfo) -> str | None:
        """Return the warning for a keyed write, if there is one. A failed sample does not affect the write."""
        peer, now = peer_of(request), self._now()
        key = peer.principal, peer.scopes, topic.topic_id, len(topic.partitions), topic.partitioner
        entry = self._entries.get(key)
        if entry is None or (entry.task.done() and now - entry.started >= _VALID_SECONDS):
            is_recent = entry is not None and now - entry.started < 2 * _VALID_SECONDS
            previous = entry.task.result() if entry is not None and is_recent else None
            task = asyncio.create_task(self._sample(request, topic))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            self._entries.pop(key, None)
            entry = self._entries[key] = _Entry(now, task, previous, is_recent)
            if len(self._entries) > _MAX_ENTRIES:
                del self._entries[next(iter(self._entries))]
        if entry.task.done():
            return entry.task.result()
        return entry.previous if entry.has_previous else await asyncio.shield(entry.task)

    async def close(self) -> None:
        """Wait for the samples in progress, each of which has a time limit."""
        await asyncio.gather(*self._tasks)

    async def _sample(self, request: web.Request, topic: m.TopicInfo) -> str | None:
        try:
            return mismatch_warning(await self._read_keys(request, topic), topic.name, topic.partitioner)
        except Exception:  # the task's exception would fail every write that uses its result
            _log.exception("the keys of %s cannot be sampled", topic.name)
            return None

    async def _read_keys(self, request: web.Request, topic: m.TopicInfo) -> KeySample:
        sample = KeySample(len(topic.partitions), WRITE_SAMPLE.records)
        with suppress(FlyqError, TimeoutError):
            async with asyncio.timeout(WRITE_SAMPLE.seconds):
                described, _ = await self._dispatch(
                    request, apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest([topic.name])
                )
                if described.topics[0].may_read:
                    await self._add_keys(request, topic, sample)
        return sample

    async def _add_keys(self, request: web.Request, topic: m.TopicInfo, sample: KeySample) -> None:
        numbers = [each.partition for each in topic.partitions if each.leader is not None][: WRITE_SAMPLE.partitions]
        queries = [m.OffsetQuery(topic.topic_id, number, m.AT_LATEST) for number in numbers]
        ends, _ = await self._dispatch(request, apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
        for number, end in zip(numbers, ends.partitions, strict=True):
            if not end.error and end.offset > 0:
                part = m.FetchPartition(topic.topic_id, number, end.offset, WRITE_SAMPLE.bytes)
                fetch = m.FetchRequest([part], 0, backwards=True, formats=ALL_FORMATS)
                _, batches = await self._dispatch(request, apis.FETCH, fetch)
                # The thread outlives a timeout, so it must not change `sample`.
                added = KeySample(len(topic.partitions), WRITE_SAMPLE.records)
                await budget.run(None, partial(added.add, number, batches))
                sample.merge(added)
