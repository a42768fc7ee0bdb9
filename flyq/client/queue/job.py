"""A job that the application acknowledges itself."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Generic

from flyq.client.arguments import checked, to_seconds
from flyq.client.handlers.call import position_of
from flyq.client.handlers.control import MAX_DELAY_MS
from flyq.client.queue.locked_jobs import LockedJob
from flyq.client.records import AnyRecord, ConsumerRecord
from flyq.client.serialization import RecordDeserializer
from flyq.model.errors import InvalidRecord, UndecodableRecord, UsageError
from flyq.model.messages.share import ACCEPT, REJECT, RELEASE
from flyq.records.type_variables import K, V


class Job(Generic[K, V]):
    """A record from iterating over a `Worker`. It stays locked until it is acknowledged, up to `job_timeout_ms`."""

    def __init__(
        self,
        locked: LockedJob,
        deserializer: RecordDeserializer | None,
        acknowledge: Callable[[LockedJob, int, int], Awaitable[None]],
    ) -> None:
        self._locked = locked
        self._record: AnyRecord = locked.record
        self._deserializer = deserializer
        self._acknowledge = acknowledge
        self._failure: UndecodableRecord | None = None

    @property
    def record(self) -> ConsumerRecord[K, V]:
        """The record. If this raises, the job can still be acknowledged.

        Raises:
            UndecodableRecord: A deserializer has failed.
            InvalidRecord: The job must not run, because its due time is malformed or beyond the topic's retention.
        """
        if self._locked.refusal:
            raise InvalidRecord(self._locked.refusal, position_of(self._locked.record))
        if self._failure is not None:
            raise self._failure
        if self._deserializer is not None:
            self._record, self._deserializer = self._deserializer.deserialize(self._locked.record), None
        return self._record

    async def _fetch_schemas(self) -> None:
        """Decode the record now if that may have to wait, which the property `record` cannot."""
        if self._deserializer is not None and self._deserializer.schema_readers:
            try:
                self._record = await self._deserializer.deserialize_waiting(self._locked.record, 0)
            except UndecodableRecord as error:
                self._failure = error
            self._deserializer = None

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1. Only `Worker.run` limits it."""
        return self._locked.count

    async def accept(self) -> None:
        """Finish the job. Once this returns, the job is never delivered again.

        The process's earlier sends are stored first.

        Raises:
            DeliveryFailed: One of them has failed, and its error is unread. The job returns to the queue.
            InvalidRecordState: The job may run again, because it exceeded `job_timeout_ms` or its lock had ended.
                Unlike a release or rejection, an accept usually succeeds without the lock.
            RequestTimedOut: No confirmation arrived within `request_timeout_ms`. The worker keeps trying.
            UsageError: The job was already acknowledged.
            ClientClosed: The worker is closed.
        """
        await self._acknowledge(self._locked, ACCEPT, 0)

    @checked
    async def release(self, *, delay: float | timedelta = 0) -> None:
        """Put the job back for another attempt, by any worker.

        Args:
            delay: The seconds until it is delivered again.

        Raises:
            UsageError: The delay is negative, longer than 24 days or beyond the topic's retention.
            FlyqError: See `accept`.
        """
        delay_ms = to_seconds(delay or 0) * 1000
        if not 0 <= delay_ms <= MAX_DELAY_MS:
            raise UsageError(f"delay must be between 0 seconds and 24 days, not {delay!r}")
        await self._acknowledge(self._locked, RELEASE, round(delay_ms))

    async def reject(self) -> None:
        """Give up on the job. The broker drops it, unless the group sets `errors.deadletterqueue.topic.name`.

        Raises:
            FlyqError: See `accept`.
        """
        await self._acknowledge(self._locked, REJECT, 0)
