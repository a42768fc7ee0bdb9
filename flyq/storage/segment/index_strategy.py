"""Strategies that select which batches get an index entry.

Plugins can add strategies. If a plugin is missing or fails, the log falls back to the `sparse-bytes` strategy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeAlias

import msgspec

from flyq.model.errors import InvalidConfig
from flyq.model.plugin_status import PluginStatus
from flyq.model.registry import Registry, WrongResult
from flyq.model.settings.topic_config import TopicConfig

Wants: TypeAlias = Callable[["Candidate"], bool]
"""Returns whether a batch gets an index entry. Must be deterministic, so that a rebuild selects the same entries."""

MAX_SCAN_BYTES = 1024 * 1024
"""Record- and time-based strategies also add an entry after this many bytes, to limit how far a read must scan."""


class Candidate(NamedTuple):
    """A batch that may get an index entry.

    Before the first entry, the `last_` fields describe the start of the segment.

    Attributes:
        position: The batch's byte position in the segment file.
        relative: The batch's offset relative to the segment's base offset.
        newest: The largest timestamp (ms) in the segment before this batch, or -1.
        last_position: `position` of the previous entry.
        last_relative: `relative` of the previous entry.
        last_newest: `newest` of the previous entry.
    """

    position: int
    relative: int
    newest: int
    last_position: int
    last_relative: int
    last_newest: int


class IndexStrategy(Protocol):
    """Selects the batches to index. A plugin registers its strategy in the `flyq.index-strategy` entry point group."""

    def tag(self, config: TopicConfig) -> str:
        """Identify the strategy and its settings. Indexes with a different tag are rebuilt.

        Args:
            config: The topic's configuration.

        Returns:
            At most 64 ASCII characters.
        """
        ...

    def wants(self, config: TopicConfig) -> Wants:
        """Create the predicate that selects batches.

        Args:
            config: The topic's configuration.

        Returns:
            A deterministic function that returns True if a `Candidate` gets an entry.
        """
        ...


class ByteInterval(msgspec.Struct, frozen=True):
    """The default predicate. An index can apply it without building a `Candidate` for every batch."""

    size: int

    def __call__(self, candidate: Candidate) -> bool:
        return candidate.position - candidate.last_position >= self.size


class SparseBytes:
    """Indexes the first batch that starts at least `index.interval.bytes` after the last entry."""

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-bytes:{config.index_interval_bytes}"

    def wants(self, config: TopicConfig) -> Wants:
        return ByteInterval(config.index_interval_bytes)


class SparseRecords:
    """Indexes the first batch that starts at least `index.interval.records` offsets after the last entry."""

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-records:{config.index_interval_records}"

    def wants(self, config: TopicConfig) -> Wants:
        interval = config.index_interval_records

        def choose(candidate: Candidate) -> bool:
            return (
                candidate.relative - candidate.last_relative >= interval
                or candidate.position - candidate.last_position >= MAX_SCAN_BYTES
            )

        return choose


class SparseTime:
    """Indexes a batch once the largest timestamp before it has grown by `index.interval.ms` since the last entry.

    A lookup by time therefore scans the records of about one interval. Timestamps that do not raise the segment's
    largest timestamp have no effect.
    """

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-time:{config.index_interval_ms}"

    def wants(self, config: TopicConfig) -> Wants:
        interval = config.index_interval_ms

        def choose(candidate: Candidate) -> bool:
            return (
                candidate.newest - candidate.last_newest >= interval
                or candidate.position - candidate.last_position >= MAX_SCAN_BYTES
            )

        return choose


class PerBatch:
    """Indexes every batch. The index is larger, but a read finds its batch without scanning."""

    def tag(self, config: TopicConfig) -> str:
        return "per-batch"

    def wants(self, config: TopicConfig) -> Wants:
        return lambda candidate: True


_SPARSE = SparseBytes()
_FALLBACK_BYTES = TopicConfig().index_interval_bytes
INDEX_STRATEGIES: Registry[IndexStrategy] = Registry("index-strategy")
INDEX_STRATEGIES.register("sparse-bytes", _SPARSE)
INDEX_STRATEGIES.register("sparse-records", SparseRecords())
INDEX_STRATEGIES.register("sparse-time", SparseTime())
INDEX_STRATEGIES.register("per-batch", PerBatch())

MAX_TAG = 64


def resolve_index_strategy(
    config: TopicConfig, partition: int, status: PluginStatus | None = None
) -> tuple[str, Wants]:
    """Return the tag and predicate of the partition's configured index strategy.

    Raises `InvalidConfig` if the strategy is missing or fails. `status` records that, and the predicate's failures.
    """
    name = config.index_strategy_of(partition)
    tag, wants = INDEX_STRATEGIES.call(name, lambda strategy: _tag_and_predicate(strategy, config), status)
    return tag, wants if INDEX_STRATEGIES.is_built_in(name) else _guarded(name, wants, status)


def index_strategy_or_default(
    config: TopicConfig, partition: int, status: PluginStatus | None = None
) -> tuple[str, Wants]:
    """Like `resolve_index_strategy`, but fall back to sparse-bytes, so that a broken plugin leaves the log online."""
    try:
        return resolve_index_strategy(config, partition, status)
    except InvalidConfig:
        return _SPARSE.tag(config), _SPARSE.wants(config)


def can_end_fallback(config: TopicConfig, partition: int, in_use: Wants, status: PluginStatus) -> bool:
    """Return whether the predicate `in_use` replaces a plugin that works again."""
    if not isinstance(in_use, ByteInterval) or INDEX_STRATEGIES.is_built_in(config.index_strategy_of(partition)):
        return False
    return not isinstance(index_strategy_or_default(config, partition, status)[1], ByteInterval)


def _tag_and_predicate(strategy: IndexStrategy, config: TopicConfig) -> tuple[str, Wants]:
    tag, wants = strategy.tag(config), strategy.wants(config)
    if not isinstance(tag, str):
        raise WrongResult(f"`tag` returned {type(tag).__name__} instead of a string")
    if not callable(wants):
        raise WrongResult(f"`wants` returned {type(wants).__name__} instead of a function")
    return tag.encode("ascii", "replace").decode()[:MAX_TAG], wants


def _guarded(name: str, wants: Wants, status: PluginStatus | None) -> Wants:
    """Wrap a plugin's predicate so that it cannot fail an append. If it fails, sparse-bytes decides for that batch."""

    def choose(candidate: Candidate) -> bool:
        try:
            return INDEX_STRATEGIES.call(name, lambda _: bool(wants(candidate)), status)
        except InvalidConfig:
            return candidate.position - candidate.last_position >= _FALLBACK_BYTES

    return choose
