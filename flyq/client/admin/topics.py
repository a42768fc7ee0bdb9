"""Admin operations on topics and their logs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

import msgspec

from flyq.client.admin.executor import GRACE_SECONDS, RequestExecutor
from flyq.client.arguments import to_ms, wrong_type
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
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


class TopicAdmin:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        self._cluster = executor.cluster

    async def create_topics(
        self,
        topics: Mapping[str, Mapping[str, Any] | None] | Iterable[str],
        *,
        timeout_ms: int,
        validate_only: bool,
        raise_errors: bool,
    ) -> dict[str, TopicOutcome]:
        specs = topics if isinstance(topics, Mapping) else dict.fromkeys(_names(topics))
        new = [_new_topic(name, spec or {}) for name, spec in specs.items()]
        request = m.CreateTopicsRequest(new, timeout_ms, validate_only)
        return await self._change(apis.CREATE_TOPICS, request, list(specs), timeout_ms, raise_errors)

    async def delete_topics(
        self, topics: Iterable[str], *, timeout_ms: int, raise_errors: bool
    ) -> dict[str, TopicOutcome]:
        names = _names(topics)
        request = m.DeleteTopicsRequest(names, timeout_ms)
        return await self._change(apis.DELETE_TOPICS, request, names, timeout_ms, raise_errors)

    async def alter_topics(
        self, topics: Mapping[str, Mapping[str, Any]], *, timeout_ms: int, validate_only: bool, raise_errors: bool
    ) -> dict[str, TopicOutcome]:
        changes = [_alteration(name, spec) for name, spec in topics.items()]
        request = m.AlterTopicsRequest(changes, timeout_ms, validate_only)
        return await self._change(apis.ALTER_TOPICS, request, list(topics), timeout_ms, raise_errors)

    async def describe_topics(
        self, topics: Iterable[str] | None, *, raise_errors: bool
    ) -> dict[str, m.TopicDescription]:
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
        self, at: Mapping[TopicPartition, int | str], read_uncommitted: bool = False
    ) -> dict[TopicPartition, m.OffsetResult]:
        positions = {}
        for tp, position in at.items():
            number = OFFSETS.get(position) if isinstance(position, str) else position
            if number is None:
                raise UsageError(f"unknown offset position {position!r}{did_you_mean(str(position), OFFSETS)}")
            positions[tp] = number
        results = await list_offsets(self._cluster, positions, read_uncommitted=read_uncommitted)
        raise_first_error(results)
        return {tp: result for tp, result in results.items() if not isinstance(result, FlyqError)}

    async def delete_records(
        self, before: Mapping[TopicPartition, int], *, timeout_ms: int
    ) -> dict[TopicPartition, int]:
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
        self, topics: Iterable[str] | None, *, segments: bool, details: bool, raise_errors: bool
    ) -> list[BrokerLog]:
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

    async def _refresh_metadata(self, names: list[str]) -> None:
        """Refresh the cached metadata of changed topics. Producers and consumers use the old entries meanwhile."""
        cached = [name for name in names if name in self._cluster.cache.topics or name in self._cluster.cache.errors]
        if cached:
            try:
                await self._cluster.refresh(cached)
            except FlyqError:
                return  # the change succeeded; stale metadata is refreshed on use

    async def _change(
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

    async def list_topics(self) -> list[m.TopicInfo]:
        topics: list[m.TopicInfo] = []
        page = ""
        while True:
            response = await self._executor.read(apis.METADATA, m.MetadataRequest(after=page))
            topics += response.topics
            page = response.next_page
            if not page:
                return topics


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
