"""Decides which remote logs of a store make up which topic (U16). No I/O."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from flyq.model.errors import FlyqError, UsageError
from flyq.model.inputs.times import format_time_ms
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC
from flyq.model.messages.backup import ExportedTopic
from flyq.model.names import check_topic_name
from flyq.model.remote_description import DescribedTopic, Description
from flyq.model.settings.topic_config import FOREVER, effective_values
from flyq.model.units import format_size

LOG_PREFIX = re.compile(r"[A-Za-z0-9_-]+/[0-9]+/([0-9]+)-[0-9a-f]+")
_NAME_AND_COUNT = re.compile(r"([^:]+)(?::([1-9][0-9]{0,5}))?")
_OPTION = "--store-topic DIRECTORY=NAME:PARTITIONS"


class StoredLog(NamedTuple):
    """A prefix in the store, with the size of each object by its full name, and its newest description."""

    prefix: str
    objects: dict[str, int]
    description: Description | None

    @property
    def directory(self) -> str:
        """The cluster's and the topic's id."""
        return self.prefix.rpartition("/")[0]

    @property
    def partition(self) -> int:
        return int(self.prefix.rpartition("/")[2].partition("-")[0])

    def validated(self) -> StoredLog:
        """Drop a description that no topic can have, so that the user is asked. Its checksum does not rule that out."""
        if self.description is not None:
            topic = self.description.topic
            with suppress(FlyqError, ValueError, OverflowError):
                check_topic_name(topic.name)
                effective_values(topic.defaults | topic.configs)
                if self.partition < topic.partitions <= MAX_PARTITIONS_PER_TOPIC:
                    return self
        return self._replace(description=None)


class StoredTopic(NamedTuple):
    """The logs of one topic. A partition can have several, or none. `described` is None if no log has a description."""

    name: str
    partitions: int
    logs: list[StoredLog]
    described: DescribedTopic | None

    @property
    def has_objects(self) -> bool:
        return any(log.objects for log in self.logs)

    def exported(self, topic_id: int) -> ExportedTopic:
        """Inherited settings become the topic's own. A replication factor of 0 is unknown."""
        if (topic := self.described) is None:
            return ExportedTopic(self.name, topic_id, 0, self.partitions, 0, {"retention.ms": str(FOREVER)})
        built_in, effective = effective_values({}), effective_values(topic.defaults | topic.configs)
        configs = {key: value for key, value in effective.items() if value != built_in[key]} | topic.configs
        return ExportedTopic(self.name, topic_id, topic.created_ms, self.partitions, topic.replication_factor, configs)

    def warnings(self) -> list[str]:
        if self.described is None:
            return [
                f"the store lacks the settings of topic {self.name}; it gets retention.ms=-1, and any given with -c"
            ]
        found = [f"topic {self.name} was still being restored or imported"] if self.described.incomplete else []
        if assumed := [log for log in self.logs if log.description is None]:
            found.append(f"{_prefixes(assumed)}: without a description, but in the directory of topic {self.name}")
        return found


class StoreCatalog:
    """The topics in a store. `supplied` maps directories to the user's `NAME` or `NAME:PARTITIONS`.

    Methods and the constructor raise `UsageError` or `InvalidName`.
    """

    def __init__(self, logs: Sequence[StoredLog], supplied: Mapping[str, str]) -> None:
        self._supplied = _supplied_topics(logs, supplied)
        taken = {log.prefix for topic in self._supplied.values() for log in topic.logs}
        self._found: dict[str, list[StoredTopic]] = defaultdict(list)
        self._unnamed: list[list[StoredLog]] = []
        self._log_counts = Counter(log.directory for log in logs)
        for group in _groups(log for log in logs if log.prefix not in taken):
            if described := _newest(group):
                self._found[described.name].append(StoredTopic(described.name, described.partitions, group, described))
            else:
                self._unnamed.append(group)
        with_objects = {name for name, topics in self._found.items() if any(topic.has_objects for topic in topics)}
        self.names = sorted({*with_objects, *self._supplied})

    def unnamed(self) -> str:
        """Return a sentence about the topics that lack a name, or an empty string."""
        listed = [
            f"{group[0].directory} (at least {max(log.partition for log in group) + 1} partition(s))"
            for group in self._unnamed
        ]
        return f"the store has no description of {', '.join(listed)}; supply each with {_OPTION}" if listed else ""

    def topic(self, name: str) -> tuple[StoredTopic, list[str]]:
        """Return the topic with one of the `names`, and warnings."""
        found = self._found.get(name, [])
        candidates = [self._supplied[name]] if name in self._supplied else _without_copies(found)
        option = f"--store-topic DIRECTORY={name}"
        if len(candidates) > 1:
            origins = "; ".join(self._origin(topic) for topic in candidates)
            raise UsageError(
                f"the store has {len(candidates)} topics named {name}: {origins}. Choose one with {option}"
            )
        [chosen] = candidates
        others = [
            f"another topic named {name} is not restored: {self._origin(other)}; {option} chooses it instead"
            for other in found
            if other is not chosen
        ]
        return chosen, [f"topic {name} is read from {self._origin(chosen)}", *chosen.warnings(), *others]

    def _origin(self, topic: StoredTopic) -> str:
        """Return the directories that select `topic` in `--store-topic`, and the facts by which a user knows it."""
        directory = topic.logs[0].directory
        is_shared = self._log_counts[directory] > len(topic.logs)
        place = _prefixes(topic.logs) if is_shared else directory
        cluster = directory.partition("/")[0]
        created = format_time_ms(topic.described.created_ms) if topic.described else "at an unknown time"
        size = sum(sum(log.objects.values()) for log in topic.logs)
        return f"{place} (cluster {cluster}, created {created}, {format_size(size)} in the store)"


def _without_copies(namesakes: list[StoredTopic]) -> list[StoredTopic]:
    """A restore into a cluster with the same store adds an incomplete namesake, which must not stop its next run."""
    complete = [topic for topic in namesakes if topic.described and not topic.described.incomplete]
    return complete if any(topic.has_objects for topic in complete) else namesakes


def _supplied_topics(logs: Sequence[StoredLog], supplied: Mapping[str, str]) -> dict[str, StoredTopic]:
    selected: dict[str, dict[str, StoredLog]] = defaultdict(dict)
    counts: dict[str, int] = {}
    for directory, text in supplied.items():
        if (match := _NAME_AND_COUNT.fullmatch(text)) is None:
            raise UsageError(f"--store-topic {directory}={text} must have the form DIRECTORY=NAME[:PARTITIONS]")
        name = check_topic_name(match[1])
        if not (below := {log.prefix: log for log in logs if directory.strip("/") in (log.directory, log.prefix)}):
            raise UsageError(f"the store has no objects in {directory}, which must be CLUSTER/TOPIC_ID or a log in it")
        selected[name] |= below
        if match[2] and counts.setdefault(name, int(match[2])) != int(match[2]):
            raise UsageError(f"--store-topic gives topic {name} different partition counts")
    return {name: _supplied_topic(name, counts.get(name), found.values()) for name, found in selected.items()}


def _supplied_topic(name: str, count: int | None, logs: Collection[StoredLog]) -> StoredTopic:
    groups = _groups(logs)
    names_with_objects = {_name_of(group) for group in groups if any(log.objects for log in group)}
    groups = [group for group in groups if _name_of(group) in names_with_objects]
    if not groups:
        raise UsageError(f"the store has no objects in {_prefixes(logs)}")
    group, described = groups[0], _newest(groups[0])
    # Without descriptions, two logs of a partition may be from two clusters that had the same id.
    if len(groups) > 1 or (described is None and len({log.partition for log in group}) < len(group)):
        raise UsageError(
            f"these logs may belong to different topics: {_prefixes(logs)}. Pass each one that belongs to {name} with "
            "its own --store-topic"
        )
    least = max(described.partitions if described else 0, *(log.partition + 1 for log in group))
    if (count is None and described is None) or (count is not None and count < least):
        raise UsageError(f"topic {name} had at least {least} partition(s); give their number with {_OPTION}")
    return StoredTopic(name, count or least, group, described)


def _groups(logs: Iterable[StoredLog]) -> list[list[StoredLog]]:
    """Return the logs of each topic. A rebuilt cluster can have the same ids as its predecessor."""
    directories: dict[str, dict[tuple[str, int] | None, list[StoredLog]]] = defaultdict(lambda: defaultdict(list))
    for log in logs:
        topic = log.description.topic if log.description else None
        directories[log.directory][(topic.name, topic.created_ms) if topic else None].append(log)
    groups = []
    for topics in directories.values():
        undescribed, described = topics.pop(None, []), list(topics.values())
        if len(described) == 1 and _completes(undescribed, described[0]):
            groups.append(described[0] + undescribed)
        else:
            groups += [*described, undescribed]
    return [group for group in groups if group]


def _completes(undescribed: list[StoredLog], described: list[StoredLog]) -> bool:
    """Whether each log is that of a partition which the topic lacks, as during a rolling upgrade."""
    count = max(log.description.topic.partitions for log in described if log.description)
    lacking = set(range(count)) - {log.partition for log in described}
    return len(lacking & {log.partition for log in undescribed}) == len(undescribed)


def _newest(logs: Iterable[StoredLog]) -> DescribedTopic | None:
    """A topic never loses partitions, so their number takes precedence over an index that a recovery has lowered."""
    descriptions = [log.description for log in logs if log.description]
    return max(descriptions, key=lambda it: (it.topic.partitions, it.index)).topic if descriptions else None


def _name_of(logs: Iterable[StoredLog]) -> str | None:
    described = _newest(logs)
    return described.name if described else None


def _prefixes(logs: Iterable[StoredLog]) -> str:
    return ", ".join(log.prefix for log in logs)
