"""Strategies that select which batches get an index entry.

If a plugin is missing or fails, the log falls back to sparse-bytes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeAlias

from flyq.model.errors import InvalidConfig
from flyq.model.registry import Registry
from flyq.model.topic_config import TopicConfig

_log = logging.getLogger("flyq.storage")

Wants: TypeAlias = Callable[["Candidate"], bool]
"""Returns whether a batch gets an index entry. Must be deterministic, so that a rebuild selects the same entries."""

MOST_SCANNED = 1024 * 1024
"""Bytes. Strategies that count something else make an entry so far behind the last one all the same: nothing bounds
how large that many records, or so much time, may be, and a read scans from the entry before it."""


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
    """Selects the batches to index. Register it in the `flyq.index-strategy` entry point group."""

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


class SparseBytes:
    """An entry at the first batch that starts `index.interval.bytes` or more behind the last entry."""

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-bytes:{config.index_interval_bytes}"

    def wants(self, config: TopicConfig) -> Wants:
        interval = config.index_interval_bytes
        return lambda at: at.position - at.last_position >= interval


class SparseRecords:
    """An entry at the first batch that starts `index.interval.records` or more offsets behind the last entry."""

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-records:{config.index_interval_records}"

    def wants(self, config: TopicConfig) -> Wants:
        interval = config.index_interval_records

        def choose(at: Candidate) -> bool:
            return at.relative - at.last_relative >= interval or at.position - at.last_position >= MOST_SCANNED

        return choose


class SparseTime:
    """An entry at the first batch before which the log's time has gone on by `index.interval.ms` or more since the last
    entry: a look-up by time scans no more than that. Timestamps that do not rise are no progress."""

    def tag(self, config: TopicConfig) -> str:
        return f"sparse-time:{config.index_interval_ms}"

    def wants(self, config: TopicConfig) -> Wants:
        interval = config.index_interval_ms

        def choose(at: Candidate) -> bool:
            return at.newest - at.last_newest >= interval or at.position - at.last_position >= MOST_SCANNED

        return choose


class PerBatch:
    """An entry for every batch: larger index, no scan."""

    def tag(self, config: TopicConfig) -> str:
        return "per-batch"

    def wants(self, config: TopicConfig) -> Wants:
        return lambda at: True


_SPARSE = SparseBytes()
_FALLBACK_BYTES = TopicConfig().index_interval_bytes
INDEX_STRATEGIES: Registry[IndexStrategy] = Registry("index-strategy")
INDEX_STRATEGIES.register("sparse-bytes", _SPARSE)
INDEX_STRATEGIES.register("sparse-records", SparseRecords())
INDEX_STRATEGIES.register("sparse-time", SparseTime())
INDEX_STRATEGIES.register("per-batch", PerBatch())

MAX_TAG = 64


def index_choice(config: TopicConfig, partition: int) -> tuple[str, Wants]:
    """(tag, choice) of the strategy that the topic's configuration has for a partition. Raises `InvalidConfig` for an
    unknown name, and for a plug-in that fails."""
    name = config.index_strategy_of(partition)
    strategy = INDEX_STRATEGIES.get(name)
    try:
        tag, wants = strategy.tag(config), strategy.wants(config)
    except Exception as error:
        raise InvalidConfig(f"index strategy {name!r} failed: {error!r}") from error
    return tag.encode("ascii", "replace").decode()[:MAX_TAG], _guarded(name, wants)


def choice_of_log(config: TopicConfig, partition: int) -> tuple[str, Wants]:
    """The same for a log, which has to work: as sparse-bytes where the strategy cannot be had."""
    try:
        return index_choice(config, partition)
    except InvalidConfig as error:
        _log.warning("%s; falling back to %s", error.message, _SPARSE.tag(config), extra={"event": "index_strategy"})
        return _SPARSE.tag(config), _SPARSE.wants(config)


def _guarded(name: str, wants: Wants) -> Wants:
    """A choice that fails must not fail the append: from then on this segment's entries are those of sparse-bytes."""
    told = False

    def choose(at: Candidate) -> bool:
        nonlocal told
        try:
            return wants(at)
        except Exception as error:
            if not told:
                told = True
                _log.warning("index strategy %r failed: %r", name, error, extra={"event": "index_strategy"})
            return at.position - at.last_position >= _FALLBACK_BYTES

    return choose
