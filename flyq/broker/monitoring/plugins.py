"""Finds the plugins that fail on this broker, and tries again to load them.

Logs, groups and requests record the outcome of each call in a `PluginStatus`. The monitor also loads the plugins that
local replicas name, so that a missing one is reported before it is needed, for example on a follower.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeAlias

from flyq.broker.monitoring.health import PluginProblems
from flyq.groups.assignors import ASSIGNORS
from flyq.groups.coordinator import GroupCoordinator
from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import WINDOW_SECONDS, start_loop
from flyq.model.errors import InvalidConfig
from flyq.model.plugin_status import FAILURE, PluginFailure, PluginStatus
from flyq.model.registry import Registry
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.partitioner import PARTITIONERS
from flyq.replica.manager import PartitionManager
from flyq.security.validation.isolation import Isolation
from flyq.security.validation.validators import VALIDATORS, is_built_in
from flyq.storage.compaction.strategy import COMPACTION_STRATEGIES
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES
from flyq.storage.segment.retention import RETENTION_STRATEGIES

_EFFECTS: Mapping[Registry[Any], str] = {
    RETENTION_STRATEGIES: "retention deletes nothing from",
    COMPACTION_STRATEGIES: "compaction skips",
    INDEX_STRATEGIES: "sparse-bytes is used for",
    VALIDATORS: "batches are rejected for",
    PARTITIONERS: "HTTP produce requests are refused for",
    ASSIGNORS: "sticky is used for",
}
_MAX_LISTED_USERS = 3

_Plugin: TypeAlias = tuple[Registry[Any], str]


class _Findings:
    """The results of one check. A plugin's users are topics, or groups for an assignor."""

    def __init__(self) -> None:
        self.users: defaultdict[_Plugin, set[str]] = defaultdict(set)
        self._failing: dict[_Plugin, tuple[str, set[str]]] = {}

    def add_failed_call(self, registry: Registry[Any], failure: PluginFailure, user: str) -> None:
        self._failing.setdefault((registry, failure.name), (failure.description, set()))[1].add(user)

    def add_failed_load(self, plugin: _Plugin, description: str) -> None:
        """Report a plugin for all its users, instead of the failed calls that have the same cause."""
        self.remove(description)
        self._failing[plugin] = description, self.users[plugin]

    def remove(self, description: str) -> None:
        self._failing = {plugin: found for plugin, found in self._failing.items() if found[0] != description}

    def problems(self, unloadable: Container[_Plugin]) -> PluginProblems:
        """Return one description for each failing plugin."""
        not_loaded, in_background, in_requests = [], [], []
        for (registry, name), (description, users) in self._failing.items():
            noun = ("group" if registry is ASSIGNORS else "topic") + ("s" if len(users) > 1 else "")
            listed = ", ".join(sorted(users)[:_MAX_LISTED_USERS])
            more = f" and {len(users) - _MAX_LISTED_USERS} more" if len(users) > _MAX_LISTED_USERS else ""
            text = f"{description}; {_EFFECTS[registry]} {noun} {listed}{more}"
            if (registry, name) in unloadable:
                not_loaded.append(text)
            elif registry in (VALIDATORS, PARTITIONERS):
                in_requests.append(text)
            else:
                in_background.append(text)
        return PluginProblems(sorted(not_loaded), sorted(in_background), sorted(in_requests))


class PluginMonitor:
    """Updates `problems` every `seconds`.

    `partitioners` has the status of each topic's partitioner. `config_of` returns None for an unknown topic.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        groups: GroupCoordinator,
        isolation: Isolation,
        partitioners: dict[str, PluginStatus],
        config_of: Callable[[str], TopicConfig | None],
        monotonic: Callable[[], float],
        seconds: float,
    ) -> None:
        self.problems = PluginProblems()
        self._partitions = partitions
        self._groups = groups
        self._isolation = isolation
        self._partitioners = partitioners
        self._config_of = config_of
        self._monotonic = monotonic
        self._loaded: set[_Plugin] = set()
        self._load_failures: dict[_Plugin, str] = {}
        self._first_seen: dict[tuple[str, str], tuple[PluginFailure, float]] = {}
        """By kind and topic, the latest failure in a request and the time at which a check found it."""
        self._importer = ThreadPoolExecutor(1, thread_name_prefix="flyq-plugins")
        self._task = start_loop("flyq-plugins", self._run, seconds)

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await asyncio.to_thread(self._importer.shutdown)

    async def _run(self, seconds: float) -> None:
        while True:
            await self._check()
            await asyncio.sleep(seconds)

    async def _check(self) -> None:
        findings = _Findings()
        await self._check_logs(findings)
        self._check_groups(findings)
        self._check_requests(findings, VALIDATORS, self._isolation.statuses, lambda config: config.validators)
        self._check_requests(findings, PARTITIONERS, self._partitioners, lambda config: config.partitioner)
        await self._check_loading(findings)
        self.problems = findings.problems(self._load_failures)

    async def _check_logs(self, findings: _Findings) -> None:
        async for partition in Paced(list(self._partitions.partitions)):
            for registry, name in _plugins_of(partition.config, partition.id.partition):
                findings.users[registry, name].add(partition.topic)
                failure = partition.log.plugin_status.failures.get(registry.kind)
                if failure is not None and failure.name == name:
                    findings.add_failed_call(registry, failure, partition.topic)

    def _check_groups(self, findings: _Findings) -> None:
        for group_id, failure in self._groups.retry_failed_assignors().items():
            group = group_id.decode(errors="backslashreplace")
            findings.users[ASSIGNORS, failure.name].add(group)
            findings.add_failed_call(ASSIGNORS, failure, group)

    def _check_requests(
        self,
        findings: _Findings,
        registry: Registry[Any],
        statuses: dict[str, PluginStatus],
        setting: Callable[[TopicConfig], str],
    ) -> None:
        """Report failures in requests. They expire, because the next request may never come or go to another broker."""
        now = self._monotonic()
        for topic, status in statuses.copy().items():
            key, config = (registry.kind, topic), self._config_of(topic)
            failure, seen = status.failures.get(registry.kind), self._first_seen.pop(key, None)
            if config is None:
                del statuses[topic]
            elif failure is not None:
                since = seen[1] if seen is not None and seen[0] is failure else now
                if now - since >= WINDOW_SECONDS or setting(config) != failure.name:
                    status.clear(registry.kind)
                    continue
                self._first_seen[key] = failure, since
                findings.add_failed_call(registry, failure, topic)
                for plugin in _plugins_of(config, 0):
                    if plugin[0] is registry:
                        findings.users[plugin].add(topic)  # this broker may have no replica of the topic
                        self._loaded.discard(plugin)  # a validator's file can disappear

    async def _check_loading(self, findings: _Findings) -> None:
        earlier, self._load_failures = self._load_failures, {}
        self._loaded &= findings.users.keys()
        for plugin in findings.users.keys() - self._loaded:
            if description := await self._load(*plugin):
                self._load_failures[plugin] = description
                findings.add_failed_load(plugin, description)
                continue
            self._loaded.add(plugin)
            if plugin in earlier:
                findings.remove(earlier[plugin])
                self._clear_requests(plugin[0].kind, earlier[plugin])

    def _clear_requests(self, kind: str, description: str) -> None:
        """Forget the failures in requests whose cause has been repaired."""
        for status in [*self._isolation.statuses.values(), *self._partitioners.values()]:
            if (failure := status.failures.get(kind)) is not None and failure.description == description:
                status.clear(kind)

    async def _load(self, registry: Registry[Any], name: str) -> str:
        """Load a plugin, and return why that failed, or "". An import can be slow, so it runs in a thread."""
        loop = asyncio.get_running_loop()
        if registry is VALIDATORS:
            threads = self._isolation.threads("")  # counts towards no topic's share
            return await loop.run_in_executor(threads, self._isolation.load, name)
        try:
            await loop.run_in_executor(self._importer, registry.retry, name)
        except InvalidConfig as error:
            return str(error.details[FAILURE])
        return ""


def _plugins_of(config: TopicConfig, partition: int) -> Iterator[_Plugin]:
    """Yield the plugins that a partition's configuration puts to use."""
    strategies: tuple[tuple[Registry[Any], str], ...] = (
        (RETENTION_STRATEGIES, config.retention_strategy if config.deletes else ""),
        (COMPACTION_STRATEGIES, config.compaction_strategy if config.compacts else ""),
        (INDEX_STRATEGIES, config.index_strategy_of(partition)),
        (PARTITIONERS, config.partitioner),
    )
    for registry, name in strategies:
        if name and not registry.is_built_in(name):
            yield registry, name
    for rule in config.validators.split(","):
        if rule and not is_built_in(rule):
            yield VALIDATORS, rule
