"""The state file: what later runs must know about Kafka's side of a copy. Progress itself is FlyQ's log end."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Literal

import msgspec

from flyq.host.filesystem import write_durably
from flyq.host.os_filesystem import OsDirectoryLock, OsFileSystem
from flyq.model.errors import CorruptState, DataFolderLocked, StorageFailed

_OLD_EPOCHS = 4
"""Epochs kept below a copy's end, in case FlyQ's log becomes shorter."""


class SeenOffset(msgspec.Struct, array_like=True):
    """A group's offset in Kafka.

    Attributes:
        latest: As last read, or None if Kafka has never revealed it.
        covered: As read before the last complete copy, and at most `latest`. `metadata` belongs to this one.
    """

    latest: int | None = None
    covered: int | None = None
    metadata: str = ""


class SeenGroup(msgspec.Struct, omit_defaults=True):
    """A group's offsets in one topic, by partition."""

    offsets: dict[int, SeenOffset]
    share: bool = False


class SeenLog(msgspec.Struct, array_like=True):
    start: int
    stable: int
    end: int


class SeenTopic(msgspec.Struct):
    """What the Kafka cluster `cluster_id` had of a topic at `at_ms` or later."""

    cluster_id: str
    at_ms: int
    logs: list[SeenLog]
    groups: dict[str, SeenGroup]


class SeenCluster(msgspec.Struct):
    """What the last run saw of a Kafka cluster.

    Attributes:
        topics: All that could be imported, selected or not.
        groups_without_offsets: The groups that had members but no offsets, or whose offsets could not be read.
        lists_all_groups: Whether Kafka's user was allowed to see every group.
    """

    topics: list[str]
    groups_without_offsets: list[str]
    lists_all_groups: bool
    offset_retention_ms: int | None


class TopicState(msgspec.Struct, omit_defaults=True):
    """One topic's copy.

    Attributes:
        current_at_ms: When the copy was begun, or last had all of Kafka's stable records.
        tombstone_ms: Kafka's lowest `delete.retention.ms` since then, if it compacted the topic.
        settings: The settings that the import last applied.
        overrides: The settings that the user chose, with -c or directly in FlyQ.
        epochs: For each partition, Kafka's latest leader epochs with their first offsets. They are saved before their
            records are appended, so that they always cover the copy's end.
        final_ends: Kafka's end offsets when the topic was opened.
        first_reads: For each partition, Kafka's leader epoch and last stable offset when its first records were read.
        mixed_replicas: Compacted records below such an offset were read from a later leader.
        groups: The groups whose offsets a run may have written before it refused to finish.
        compacted_since: Kafka removed records at or beyond such an offset before they were copied.
        resumed_in_gaps: Compacted records below such an offset were read by a later run.
        partitioner: The partitioner that last matched the copy's keys.
        seen: For finishing without Kafka. Releases before 0.7 do not write it, and remove it when they save the file.
    """

    name: str
    current_at_ms: int
    tombstone_ms: int | None = None
    settings: dict[str, str] = msgspec.field(default_factory=dict)
    overrides: dict[str, str] = msgspec.field(default_factory=dict)
    epochs: dict[int, list[tuple[int, int]]] = msgspec.field(default_factory=dict)
    final_ends: list[int] | None = None
    first_reads: dict[int, tuple[int, int]] = msgspec.field(default_factory=dict)
    mixed_replicas: bool = False
    groups: set[str] = msgspec.field(default_factory=set)
    compacted_since: bool = False
    resumed_in_gaps: bool = False
    partitioner: str = ""
    seen: SeenTopic | None = None

    def may_miss_tombstones(self, now_ms: int) -> bool:
        """Whether Kafka may have dropped a tombstone before it was copied, so that a deleted key would come back."""
        expired = self.tombstone_ms is not None and abs(now_ms - self.current_at_ms) >= self.tombstone_ms
        return expired or self.mixed_replicas or self.compacted_since

    def last_epoch(self, partition: int, end: int) -> int:
        """Return Kafka's leader epoch for the last offset of a copy that ends at `end`, or -1."""
        return next((epoch for epoch, start in reversed(self.epochs.get(partition, [])) if start < end), -1)

    def add_epochs(self, partition: int, end: int, epochs: Iterable[tuple[int, int]]) -> bool:
        """Record the epochs of the batches that will be appended at `end`. Return whether the state must be saved."""
        before = self.epochs.get(partition, [])
        kept = [entry for entry in before if entry[1] < end][-_OLD_EPOCHS:]
        for epoch, start in epochs:
            if not kept or kept[-1][0] != epoch:
                kept.append((epoch, start))
        self.epochs[partition] = kept
        return kept != before


class State(msgspec.Struct):
    """`clusters` holds the topics by FlyQ's cluster id and by marker, so that a rehearsal can use the same file.

    `sources` is by FlyQ's cluster id and by Kafka's.
    """

    flyq_import: Literal[1]
    clusters: dict[str, dict[str, TopicState]]
    sources: dict[str, dict[str, SeenCluster]] = msgspec.field(default_factory=dict)


def decode_state(data: bytes, path: str) -> State:
    """Raises `CorruptState`."""
    try:
        return msgspec.json.decode(data, type=State)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise CorruptState(f"{path} is not the state file of an import: {error}") from None


class StateFile:
    """Methods raise `FlyqError`."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self._files = OsFileSystem()
        self._state = State(1, {})
        self._saving = asyncio.Lock()

    @contextmanager
    def opened(self, *, write: bool) -> Iterator[None]:
        """Read the file if it exists. With `write`, lock it against other runs."""
        directory, name = os.path.split(self.path)
        with self._errors():
            lock = OsDirectoryLock(directory, f"{name}.lock") if write else None
        try:
            with self._errors():
                if self._files.exists(self.path):
                    self._state = decode_state(self._files.read_bytes(self.path), self.path)
            yield
        finally:
            if lock is not None:
                lock.release()

    def topics(self, cluster_id: str) -> dict[str, TopicState]:
        """Return the topics of one FlyQ cluster by marker. `save` stores changes to them."""
        return self._state.clusters.setdefault(cluster_id, {})

    def sources(self, cluster_id: str) -> dict[str, SeenCluster]:
        """Return the Kafka clusters that one FlyQ cluster imports, by their ids. `save` stores changes to them."""
        return self._state.sources.setdefault(cluster_id, {})

    async def save(self) -> None:
        async with self._saving:
            with self._errors():
                await asyncio.to_thread(write_durably, self._files, self.path, msgspec.json.encode(self._state))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except DataFolderLocked:
            raise DataFolderLocked(f"another import is using the state file {self.path}") from None
        except OSError as error:
            raise StorageFailed(f"the state file {self.path} (--state) cannot be used: {error.strerror}") from None
