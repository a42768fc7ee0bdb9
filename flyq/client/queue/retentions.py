"""Caches the retention of topics, which limits the delays of their jobs."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from flyq.client.cluster.cluster import Cluster
from flyq.client.events import Notifier
from flyq.client.handlers.call import name_of, position_of
from flyq.client.queue.due_times import Retention, too_long, wall_ms
from flyq.client.records import AnyRecord
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, UsageError, error_from_code
from flyq.model.messages.core import DescribeTopicsRequest, DescribeTopicsResponse
from flyq.model.settings.topic_config import parse_topic_config
from flyq.protocol import apis

_MAX_AGE_SECONDS = 5.0
_KEYS = ("cleanup.policy", "retention.ms", "retention.strategy", "share.delay.ms")


class Retentions:
    """One thread refreshes it, and any thread may read it."""

    def __init__(self) -> None:
        self.by_topic: dict[str, Retention] = {}
        self._stale_at: dict[str, float] = {}

    async def refresh(self, cluster: Cluster, topics: Iterable[str]) -> FlyqError | None:
        """Describe the topics whose entries are stale. Return a topic's error, and raise that of a request."""
        now, page, error = boot_time(), "", None
        names = [name for name in dict.fromkeys(topics) if self._stale_at.get(name, -inf) <= now]
        while names:
            response = await cluster.request_any_broker(
                apis.DESCRIBE_TOPICS, DescribeTopicsRequest(names, page), DescribeTopicsResponse
            )
            for topic in response.topics:
                if topic.error:
                    error = error_from_code(topic.error, topic.message, topic.details)
                    continue
                config = parse_topic_config({key: each.value for key, each in topic.configs.items() if key in _KEYS})
                self.by_topic[topic.name] = Retention(inf if config.expiry_ms is None else config.expiry_ms)
                self._stale_at[topic.name] = now + _MAX_AGE_SECONDS
            if not (page := response.next_page):
                break
        return error

    def shorten(self, record: AnyRecord, delay_ms: int, events: Notifier) -> int:
        """Return as much of a delay as retention allows, with a warning if that is less."""
        longest_ms = self.by_topic.get(record.topic, Retention()).longest_wait_ms(record.timestamp, wall_ms())
        if delay_ms <= longest_ms:
            return delay_ms
        events.emit("delay_shortened", too_long(name_of(record), delay_ms, longest_ms), records=[position_of(record)])
        return int(longest_ms)

    def outlasts(self, record: AnyRecord, delay_ms: int) -> bool:
        """Whether the record's margin begins only after the delay."""
        return self.by_topic.get(record.topic, Retention()).remaining_ms(record.timestamp, wall_ms()) > delay_ms

    def expires_ms(self, record: AnyRecord) -> float:
        """Return the time at which retention may remove the record, or infinity."""
        return record.timestamp + self.by_topic.get(record.topic, Retention()).expiry_ms

    def check_release(self, record: AnyRecord, delay_ms: int) -> None:
        """Raise `UsageError` for a delay beyond retention. The age is ignored, or a backlog would break a loop."""
        if delay_ms > (expiry_ms := self.by_topic.get(record.topic, Retention()).expiry_ms):
            raise UsageError(too_long(name_of(record), delay_ms, expiry_ms))

    async def check(self, cluster: Cluster, topic: str, due_ms: int) -> None:
        """Raise `UsageError` if a job that is sent now cannot wait until `due_ms`."""
        await cluster.topic(topic)
        if (error := await cluster.retrying(lambda: self.refresh(cluster, [topic]))) is not None:
            raise error
        now_ms = wall_ms()
        if due_ms - now_ms > (longest_ms := self.by_topic[topic].longest_wait_ms(now_ms, now_ms)):
            self._stale_at.pop(topic, None)  # the caller may raise the retention and try again
            raise UsageError(too_long(f"a job of topic {topic!r}", due_ms - now_ms, longest_ms))
