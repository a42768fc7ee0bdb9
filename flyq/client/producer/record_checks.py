"""Checks records against their topics' cached metadata, and refreshes metadata that refuses a record."""

from __future__ import annotations

import asyncio

from flyq.client.cluster.cluster import Cluster
from flyq.client.event_loop import check_loop
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.checked_record import CheckedRecord
from flyq.client.producer.topics import Topics
from flyq.client.refusals import PREDICTED_ERRORS, RULE_ERRORS, check_rules
from flyq.host.raw import wall_ms
from flyq.model.errors import FlyqError


class RecordChecks:
    """One producer's checks. With `has_schemas`, the size of a record may be unknown until its schema is."""

    def __init__(
        self, cluster: Cluster, accumulator: Accumulator, topics: Topics, timeout: float, has_schemas: bool
    ) -> None:
        self._cache = cluster.cache
        self._accumulator = accumulator
        self._topics = topics
        self._timeout = timeout
        self._has_schemas = has_schemas
        self._loop = asyncio.get_running_loop()

    def check(self, record: CheckedRecord, *, with_rules: bool) -> None:
        """Raise for a record's size or partition and, `with_rules`, its key, timestamp or a missing permission."""
        try:
            if (queues := self._topics.cached(record.topic)) is not None:
                if not self._has_schemas or not record.is_deferred():
                    self._accumulator.check(queues.name, queues.record_limit, record)
                if record.partition is not None:
                    queues.queue(record.partition)
            if with_rules and (view := self._cache.topics.get(record.topic)) is not None:
                check_rules(view, record.key, record.timestamp, wall_ms())
        except PREDICTED_ERRORS:
            if not with_rules:  # otherwise the caller waits for its own refresh
                self._topics.recheck(record.topic)
            raise

    async def refresh(self, topic: str, refusal: FlyqError | None = None) -> None:
        """Wait briefly for new metadata, so that a record is not refused because of a setting that has changed.

        A refusal by `check_rules` saves a request, so it can afford one. Others share a refresh for a second.
        """
        check_loop(self._loop)
        if topic in self._cache.topics:
            self._topics.recheck(topic, is_urgent=isinstance(refusal, RULE_ERRORS))
            await self._topics.wait_for_recheck(topic, self._timeout)

    async def find_refusal(self, record: CheckedRecord) -> FlyqError | None:
        """Return the error of `check`, unless newer metadata accepts the record."""
        if (refusal := self._refusal(record)) is None:
            return None
        await self.refresh(record.topic, refusal)
        return self._refusal(record)

    def _refusal(self, record: CheckedRecord) -> FlyqError | None:
        try:
            self.check(record, with_rules=True)
        except PREDICTED_ERRORS as error:
            return error
        return None
