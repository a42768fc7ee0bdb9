"""Admin operations on topics and their logs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.admin.executor import GRACE_SECONDS
from flyq.client.arguments import checked_methods, to_ms, to_timestamp, wrong_type
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.client.options import IsolationLevel, NewTopic, OffsetPosition, TopicChange, TopicConfigs, TopicNames
from flyq.client.settings import reads_uncommitted
from flyq.model.errors import FlyqError, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.messages import core as m
from flyq.model.messages import log as lm
from flyq.model.nearest import did_you_mean
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q

OFFSETS = {"earliest": m.AT_EARLIEST, "latest": m.AT_LATEST, "log_end": m.AT_LOG_END}
NEW_TOPIC_KEYS = ("num_partitions", "replication_factor", "configs")
CHANGE_KEYS = ("set", "remove", "num_partitions")


class TopicOutcome(msgspec.Struct, frozen=True):
    """The result for one topic. `partitions` is its partition count. `error` is `None` on success.

    `warnings` describes accepted settings that do not work yet, such as a validator whose file is missing.
    """

    name: str
    topic_id: int
    partitions: int
    error: FlyqError | None = None
    warnings: tuple[str, ...] = ()


class BrokerLog(msgspec.Struct, frozen=True):
    """A replica's log, and the broker that holds it."""

    broker_id: int
    log: m.LogInfo


@checked_methods
class TopicAdmin(BaseAdmin):
    async def create_topics(
        self,
        topics: Mapping[str, NewTopic | None] | TopicNames,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Create topics and wait until every new partition accepts writes.

        Args:
            topics: Names, or a mapping such as `{"orders": {"num_partitions": 6, "replication_factor": 3, "configs":
                {"retention.ms": "7d"}}}`.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            TopicExists: A topic already exists.
            InvalidName: A topic name is invalid.
            InvalidConfig: A configuration key or value is invalid.
        """
        timeout_ms = to_ms(timeout_ms)
        specs = topics if isinstance(topics, Mapping) else dict.fromkeys(_names(topics))
        new = [_new_topic(name, spec or {}) for name, spec in specs.items()]
        request = m.CreateTopicsRequest(new, timeout_ms, validate_only)
        return await self._change_topics(apis.CREATE_TOPICS, request, list(specs), timeout_ms, raise_errors)

    async def delete_topics(
        self, topics: Iterable[str], *, timeout_ms: int | timedelta = 30_000, raise_errors: bool = True
    ) -> dict[str, TopicOutcome]:
        """Delete topics and their records, and wait until no broker serves them.

        Args:
            topics: Topic names.
            timeout_ms: How long the broker may take, in milliseconds.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        timeout_ms = to_ms(timeout_ms)
        names = _names(topics)
        request = m.DeleteTopicsRequest(names, timeout_ms)
        return await self._change_topics(apis.DELETE_TOPICS, request, names, timeout_ms, raise_errors)

    async def alter_topics(
        self,
        topics: Mapping[str, TopicChange],
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Change configurations and partition counts, atomically for each topic.

        Args:
            topics: A mapping such as `{"orders": {"set": {"retention.ms": "7d"}, "remove": ["segment.bytes"],
                "num_partitions": 12}}`. Removed keys return to their defaults. The partition count can only grow.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidConfig: A configuration key or value is invalid.
        """
        timeout_ms = to_ms(timeout_ms)
        changes = [_alteration(name, spec) for name, spec in topics.items()]
        request = m.AlterTopicsRequest(changes, timeout_ms, validate_only)
        return await self._change_topics(apis.ALTER_TOPICS, request, list(topics), timeout_ms, raise_errors)

    async def alter_configs(self, topic: str, set: TopicConfigs | None = None, remove: Iterable[str] = ()) -> None:
        """Change the configuration of a topic.

        Args:
            topic: The topic name.
            set: Configuration values to set.
            remove: Keys to reset to their defaults.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidConfig: A configuration key or value is invalid.
        """
        await self.alter_topics({topic: {"set": set or {}, "remove": list(remove)}})

    async def create_partitions(self, topic: str, num_partitions: int) -> None:
        """Add partitions to a topic. This changes which partition a key maps to.

        Args:
            topic: The topic name.
            num_partitions: The new total.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidPartitions: The total is not above the current count, or exceeds a limit.
        """
        await self.alter_topics({topic: {"num_partitions": num_partitions}})

    async def describe_topics(
        self, topics: Iterable[str] | None = None, *, raise_errors: bool = True
    ) -> dict[str, m.TopicDescription]:
        """Describe topics.

        Args:
            topics: Topic names, or `None` for all topics.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The partitions and configuration (values and their sources) by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        descriptions: dict[str, m.TopicDescription] = {}
        names = None if topics is None else _names(topics)
        page = ""
        while True:
            request = m.DescribeTopicsRequest(names, page)
            response = await self._executor.read(apis.DESCRIBE_TOPICS, request)
            descriptions.update((topic.name, topic) for topic in response.topics)
            page = response.next_page
            if not page:
                break
        for topic in descriptions.values():
            if topic.error and raise_errors:
                raise error_from_code(topic.error, topic.message, topic.details)
        return descriptions

    async def list_offsets(
        self,
        at: Mapping[TopicPartition, int | OffsetPosition | datetime],
        *,
        isolation_level: IsolationLevel = "read_committed",
    ) -> dict[TopicPartition, m.OffsetResult]:
        """Look up offsets by position or timestamp.

        Args:
            at: For each partition `"earliest"`, `"latest"` (the end for consumers), `"log_end"`, or a timestamp in
                milliseconds since the epoch.
            isolation_level: With `"read_uncommitted"`, `"latest"` is the high watermark even while a transaction is
                open, and timestamps also match the records of open and aborted transactions.

        Returns:
            The offset by partition. A timestamp gives the first record at or after it, or -1 if there is none.

        Raises:
            UnknownTopic: A topic does not exist.
            UsageError: A position name or the isolation level is unknown.
        """
        times = {tp: to_timestamp("at", position) for tp, position in at.items()}
        read_uncommitted = reads_uncommitted(isolation_level)
        positions = {}
        for tp, position in times.items():
            number = OFFSETS.get(position) if isinstance(position, str) else position
            if number is None:
                raise UsageError(f"unknown offset position {position!r}{did_you_mean(str(position), OFFSETS)}")
            positions[tp] = number
        results = await list_offsets(self._cluster, positions, read_uncommitted=read_uncommitted)
        raise_first_error(results)
        return {tp: result for tp, result in results.items() if not isinstance(result, FlyqError)}

    async def delete_records(
        self, before: Mapping[TopicPartition, int], *, timeout_ms: int | timedelta = 30_000
    ) -> dict[TopicPartition, int]:
        """Advance the log start offset of partitions.

        Disk space is freed later: fully deleted segments are removed, and a segment that is at least half deleted is
        rewritten.

        Args:
            before: The first offset to keep in each partition, or -1 for the high watermark.
            timeout_ms: How long the broker may take, in milliseconds.

        Returns:
            The new log start offset by partition.

        Raises:
            OffsetOutOfRange: An offset is past the high watermark.
        """
        timeout_ms = to_ms(timeout_ms)

        async def query(connection: Connection, partitions: list[LeaderRef]) -> list[lm.DeleteRecordsResult]:
            deletions = [
                lm.DeleteRecordsPartition(ref.topic_id, ref.tp.partition, before[ref.tp]) for ref in partitions
            ]
            request = lm.DeleteRecordsRequest(deletions, timeout_ms)
            response, _ = await self._cluster.request(
                connection,
                apis.DELETE_RECORDS,
                request,
                lm.DeleteRecordsResponse,
                timeout=timeout_ms / 1000 + GRACE_SECONDS,
            )
            return response.partitions

        results = await request_leaders(self._cluster, before, query, timeout=timeout_ms / 1000 + GRACE_SECONDS)
        raise_first_error(results)
        return {tp: result.log_start_offset for tp, result in results.items() if not isinstance(result, FlyqError)}

    async def describe_logs(
        self,
        topics: Iterable[str] | None = None,
        *,
        segments: bool = False,
        details: bool = False,
        raise_errors: bool = True,
    ) -> list[BrokerLog]:
        """Describe the logs on all brokers.

        Args:
            topics: Topic names, or `None` for all topics.
            segments: Include the list of segments.
            details: Include the segments with record counts and timestamps, which are read from disk.
            raise_errors: If false, omit brokers that fail to respond.

        Returns:
            The watermarks, size, index density and health of each replica.

        Raises:
            BrokerUnreachable: A broker did not respond.
        """
        names = None if topics is None else _names(topics)

        async def query(connection: Connection) -> list[m.LogInfo]:
            infos: list[m.LogInfo] = []
            page: list[Any] | None = None
            while True:
                request = m.DescribeLogsRequest(names, page, segments or details, details=details)
                response, _ = await self._cluster.request(
                    connection,
                    apis.DESCRIBE_LOGS,
                    request,
                    m.DescribeLogsResponse,
                    # The broker reads details from disk, which may take longer than `broker_timeout`.
                    timeout=None if details else self._executor.broker_timeout,
                )
                infos += response.partitions
                page = response.next_page
                if page is None:
                    return infos

        logs: list[BrokerLog] = []
        for broker_id, infos in (await self._executor.ask_brokers(query)).items():
            if not isinstance(infos, FlyqError):
                logs += [BrokerLog(broker_id, log) for log in infos]
            elif raise_errors:
                raise infos
        return logs

    async def list_topics(self) -> list[m.TopicInfo]:
        """Return all topics with their partitions, leaders and replicas, sorted by name."""
        topics: list[m.TopicInfo] = []
        page = ""
        while True:
            response = await self._executor.read(apis.METADATA, m.MetadataRequest(after=page))
            topics += response.topics
            page = response.next_page
            if not page:
                return topics

    async def _refresh_metadata(self, names: list[str]) -> None:
        """Refresh the cached metadata of changed topics. Producers and consumers use the old entries meanwhile."""
        cached = [name for name in names if name in self._cluster.cache.topics or name in self._cluster.cache.errors]
        if cached:
            try:
                await self._cluster.refresh(cached)
            except FlyqError:
                return  # the change succeeded; stale metadata is refreshed on use

    async def _change_topics(
        self, api: Api[Q, m.TopicsResponse], request: Q, names: list[str], timeout_ms: int, raise_errors: bool
    ) -> dict[str, TopicOutcome]:
        response = await self._executor.write(api, request, timeout_ms)
        outcomes: dict[str, TopicOutcome] = {}
        for name, result in zip(names, response.topics, strict=True):
            error = error_from_code(result.error, result.message, result.details) if result.error else None
            outcomes[name] = TopicOutcome(name, result.topic_id, result.partitions, error, tuple(result.warnings))
        await self._refresh_metadata(names)
        if raise_errors:
            for outcome in outcomes.values():
                if outcome.error is not None:
                    raise outcome.error
        return outcomes


def _names(topics: Iterable[str]) -> list[str]:
    if isinstance(topics, str):
        raise UsageError(f"topics must be a list of names, such as [{topics!r}]")
    return list(dict.fromkeys(topics))


def _check_keys(name: str, spec: Mapping[str, Any], valid_keys: tuple[str, ...]) -> None:
    if not hasattr(spec, "items"):
        raise wrong_type(f"topics[{name!r}]", 'a dict such as {"num_partitions": 3}', spec)
    for key in spec:
        if key not in valid_keys:
            raise UsageError(f"topic {name!r}: unknown option {key!r}{did_you_mean(str(key), valid_keys)}")


def _int_option(name: str, spec: Mapping[str, Any], key: str, default: int) -> int:
    value = spec.get(key, default)
    if type(value) is not int:
        raise UsageError(f"topic {name!r}: {key} must be an integer, not {value!r}")
    return value


def _configs_option(name: str, spec: Mapping[str, Any], key: str) -> dict[str, str]:
    configs = spec.get(key) or {}
    if not hasattr(configs, "items"):
        raise wrong_type(f"topics[{name!r}][{key!r}]", 'a dict such as {"retention.ms": "7d"}', configs)
    return config_strings(configs)


def _keys_option(name: str, spec: Mapping[str, Any], key: str) -> list[str]:
    value = spec.get(key) or ()
    if isinstance(value, Iterable) and not isinstance(value, str | bytes):
        keys = list(value)
        if all(isinstance(item, str) for item in keys):
            return keys
    raise wrong_type(f"topics[{name!r}][{key!r}]", 'a list of keys such as ["retention.ms"]', value)


def _new_topic(name: str, spec: Mapping[str, Any]) -> m.NewTopic:
    _check_keys(name, spec, NEW_TOPIC_KEYS)
    return m.NewTopic(
        name,
        _int_option(name, spec, "num_partitions", 1),
        _int_option(name, spec, "replication_factor", 0),
        _configs_option(name, spec, "configs"),
    )


def _alteration(name: str, spec: Mapping[str, Any]) -> m.TopicAlteration:
    _check_keys(name, spec, CHANGE_KEYS)
    return m.TopicAlteration(
        name,
        _configs_option(name, spec, "set"),
        _keys_option(name, spec, "remove"),
        _int_option(name, spec, "num_partitions", 0),
    )


def config_strings(configs: Mapping[str, Any]) -> dict[str, str]:
    """Convert configuration values to their wire format."""
    return {key: _config_string(value) for key, value in configs.items()}


def _config_string(value: object) -> str:
    if isinstance(value, timedelta):
        return f"{to_ms(value)}ms"  # the unit makes a size or count setting reject a duration given by mistake
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    if isinstance(value, set | frozenset):
        return ",".join(sorted(map(str, value)))
    return str(value).lower() if isinstance(value, bool) else str(value)
