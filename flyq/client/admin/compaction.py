"""Admin operations that describe, start and wait for log compaction."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from datetime import timedelta
from typing import Any

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods, to_seconds
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, OutcomeUnknown, RequestTimedOut, error_from_code
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import compaction as k
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

_INITIAL_POLL_SECONDS, _MAX_POLL_SECONDS = 0.05, 1.0
"""Seconds between polls while waiting for compaction."""
_IN_PROGRESS = ("running", "queued")


class BrokerCompaction(msgspec.Struct, frozen=True):
    """The compaction state of one replica.

    `bytes_per_second` is the broker's bandwidth limit for all compaction, or 0 for no limit.
    """

    broker_id: int
    info: k.CompactionInfo
    bytes_per_second: int = 0


class CompactionOutcome(msgspec.Struct):
    """The result of a compaction request for one replica.

    `attempt` is the sequence number of the requested compaction on that replica. If it is 0, nothing was started and
    `reason` says why. If the caller waited for compaction to finish, `done` describes the completed pass (one
    run of compaction). The pass reads `pass_segments` segments, which hold `pass_bytes` bytes. Of those bytes,
    `cleanable_bytes` have not been compacted before.
    """

    broker_id: int
    topic: str
    partition: int
    attempt: int = 0
    state: str = ""
    reason: str = ""
    cleanable_bytes: int = 0
    pass_bytes: int = 0
    pass_segments: int = 0
    done: k.CompactionPass | None = None
    error: FlyqError | None = None


@checked_methods
class CompactionAdmin(BaseAdmin):
    async def describe_compaction(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False, raise_errors: bool = True
    ) -> list[BrokerCompaction]:
        """Describe the compaction state of every replica.

        Args:
            topics: Topic names, or `None` for all topics.
            compacted_only: Omit topics that are not compacted.
            raise_errors: If false, omit brokers that fail to respond, unless all do.

        Returns:
            Each replica's dirty and cleanable bytes, and its compaction activity since the broker started.

        Raises:
            UnknownTopic: A topic does not exist.
            BrokerUnreachable: A broker did not respond.
        """
        replicas: list[BrokerCompaction] = []
        results = await self.compaction_by_broker(topics, compacted_only=compacted_only)
        errors = [result for result in results.values() if isinstance(result, FlyqError)]
        if errors and (raise_errors or len(errors) == len(results)):
            raise errors[0]
        for result in results.values():
            replicas += [] if isinstance(result, FlyqError) else result
        return sorted(replicas, key=lambda replica: (replica.info.topic, replica.info.partition, replica.broker_id))

    async def compaction_by_broker(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False
    ) -> dict[int, list[BrokerCompaction] | FlyqError]:
        """Like `describe_compaction`, but grouped by broker.

        Args:
            topics: Topic names, or `None` for all topics.
            compacted_only: Omit topics that are not compacted.

        Returns:
            The replicas' states, or the error, by broker ID.
        """
        names = None if topics is None else list(dict.fromkeys(topics))
        request = k.DescribeCompactionRequest(names, compacted_only=compacted_only)

        async def query(connection: Connection) -> list[BrokerCompaction]:
            replicas: list[BrokerCompaction] = []
            page_request = request
            while True:
                response = await self._executor.send(connection, apis.DESCRIBE_COMPACTION, page_request)
                broker, limit = connection.hello.broker_id, response.bytes_per_second
                replicas += [BrokerCompaction(broker, info, limit) for info in response.partitions]
                if response.next_page is None:
                    return replicas
                page_request = msgspec.structs.replace(page_request, after=response.next_page)

        return await self._executor.ask_brokers(query)

    async def run_compaction(
        self,
        topics: Iterable[str] | None = None,
        *,
        partitions: Collection[int] | None = None,
        brokers: Collection[int] | None = None,
        wait: bool = False,
        wait_seconds: float | timedelta | None = None,
        validate_only: bool = False,
    ) -> list[CompactionOutcome]:
        """Compact now, ignoring `min.cleanable.dirty.ratio`.

        `min.compaction.lag.ms` and the broker's bandwidth limit for compaction still apply.

        Args:
            topics: Topic names, or `None` for all compacted topics.
            partitions: Partition numbers, or `None` for all.
            brokers: Broker IDs, or `None` for all brokers.
            wait: Wait for compaction to finish.
            wait_seconds: The longest wait, or `None` for no limit.
            validate_only: Validate the request without applying it.

        Returns:
            The outcome for each replica. A failure is reported in the outcome's `error`, not raised.

        Raises:
            UnknownTopic: A topic does not exist.
            BrokerUnreachable: No broker responded.
        """
        replicas = await self.describe_compaction(topics, compacted_only=topics is None, raise_errors=False)
        by_broker: dict[int, list[k.CompactionInfo]] = {}
        for replica in replicas:
            if (brokers is None or replica.broker_id in brokers) and (
                partitions is None or replica.info.partition in partitions
            ):
                by_broker.setdefault(replica.broker_id, []).append(replica.info)
        loop = asyncio.get_running_loop()
        deadline = None if wait_seconds is None else loop.time() + to_seconds(wait_seconds)
        runs = [
            self._compact_on_broker(
                broker_id, infos, deadline, wait=wait and not validate_only, validate_only=validate_only
            )
            for broker_id, infos in by_broker.items()
        ]
        all_outcomes = [outcome for outcomes in await asyncio.gather(*runs) for outcome in outcomes]
        return sorted(all_outcomes, key=lambda replica: (replica.topic, replica.partition, replica.broker_id))

    async def _compact_on_broker(
        self,
        broker_id: int,
        infos: list[k.CompactionInfo],
        deadline: float | None,
        *,
        wait: bool,
        validate_only: bool,
    ) -> list[CompactionOutcome]:
        async def query(connection: Connection) -> list[k.CompactionAccepted]:
            accepted: list[k.CompactionAccepted] = []
            for start in range(0, len(infos), MAX_PARTITIONS_PER_REQUEST):
                chunk = infos[start : start + MAX_PARTITIONS_PER_REQUEST]
                request = k.RunCompactionRequest(_refs(chunk), validate_only)
                response = await self._executor.send(connection, apis.RUN_COMPACTION, request)
                accepted += response.partitions
            return accepted

        result = (await self._executor.ask_brokers(query, [broker_id]))[broker_id]
        outcomes = [CompactionOutcome(broker_id, info.topic, info.partition) for info in infos]
        pending: dict[tuple[int, int], CompactionOutcome] = {}
        for index, outcome in enumerate(outcomes):
            if isinstance(result, FlyqError):
                outcome.error = result
                continue
            _copy_acceptance(outcome, result[index])
            if outcome.attempt:
                pending[infos[index].topic_id, infos[index].partition] = outcome
        if wait:
            await self._wait_for_compaction(broker_id, pending, deadline)
        return outcomes

    async def _wait_for_compaction(
        self, broker_id: int, pending: dict[tuple[int, int], CompactionOutcome], deadline: float | None
    ) -> None:
        delay, loop = _INITIAL_POLL_SECONDS, asyncio.get_running_loop()
        while pending:
            if deadline is not None and loop.time() >= deadline:
                for outcome in pending.values():
                    message = "compaction has not finished; it continues in the background"
                    outcome.error = RequestTimedOut(self._cluster.explain(message))
                return
            await asyncio.sleep(delay)
            delay = min(_MAX_POLL_SECONDS, delay * 1.5)
            chunk = list(pending)[:MAX_PARTITIONS_PER_REQUEST]
            infos = await self._poll_compaction(broker_id, [PartitionRef(*key) for key in chunk])
            for index, key in enumerate(chunk):
                if _attempt_has_ended(pending[key], infos if isinstance(infos, FlyqError) else infos[index]):
                    del pending[key]

    async def _poll_compaction(self, broker_id: int, refs: list[PartitionRef]) -> list[k.CompactionInfo] | FlyqError:
        async def query(connection: Connection) -> list[k.CompactionInfo]:
            response = await self._executor.send(
                connection, apis.DESCRIBE_COMPACTION, k.DescribeCompactionRequest(partitions=refs)
            )
            return response.partitions

        return (await self._executor.ask_brokers(query, [broker_id]))[broker_id]


def _refs(infos: Iterable[k.CompactionInfo]) -> list[PartitionRef]:
    return [PartitionRef(info.topic_id, info.partition) for info in infos]


def _copy_acceptance(outcome: CompactionOutcome, accepted: k.CompactionAccepted) -> None:
    fields: Mapping[str, Any] = {name: getattr(accepted, name) for name in _ACCEPTANCE_FIELDS}
    for name, value in fields.items():
        setattr(outcome, name, value)
    if accepted.error:
        outcome.error = error_from_code(accepted.error, accepted.message, accepted.details)


_ACCEPTANCE_FIELDS = ("attempt", "state", "reason", "cleanable_bytes", "pass_bytes", "pass_segments")


def _attempt_has_ended(outcome: CompactionOutcome, info: k.CompactionInfo | FlyqError) -> bool:
    """Return whether the requested compaction attempt has ended. If so, store its result in `outcome`."""
    if isinstance(info, FlyqError):
        outcome.error = info
    elif info.error:
        outcome.error = error_from_code(info.error, info.message, info.details)
    elif info.attempts >= outcome.attempt:
        outcome.state, outcome.reason, outcome.done = info.state, info.reason, info.last
        if info.failure:
            outcome.error = FlyqError(info.failure)
    elif info.state not in _IN_PROGRESS:
        outcome.error = OutcomeUnknown("the broker restarted during compaction; run it again")
    else:
        return False
    return True
