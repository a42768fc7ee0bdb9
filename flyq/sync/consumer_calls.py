"""The consumer's calls that only pass on to the asyncio consumer. Written by tools/write_sync.py."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, ParamSpec, TypeVar

from flyq.client.consumer.consumer import Consumer as AsyncConsumer
from flyq.client.consumer.lag import Lag
from flyq.client.records import OffsetAndMetadata, OffsetAndTimestamp
from flyq.model.ids import TopicPartition

P = ParamSpec("P")
T = TypeVar("T")


class ConsumerCalls(ABC):
    """Part of `Consumer`. Before a call its position moves behind the records that a thread has had."""

    _inner: AsyncConsumer

    @abstractmethod
    def _run(self, call: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T: ...

    @abstractmethod
    def _do(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...

    def assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Read these partitions from now on, and no others. Those read before go on where they stand; new ones
        start by `auto_offset_reset`, and with `none` when `seek` says where. Raises as `start`."""
        self._run(self._inner.assign, partitions)

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        """The partitions that are read."""
        return self._do(lambda: self._inner.assignment)

    def seek(self, partition: TopicPartition, offset: int) -> None:
        """Go on at `offset`. An offset that is not in the log meets `auto_offset_reset` when it is read."""
        self._do(self._inner.seek, partition, offset)

    def seek_to_beginning(self, *partitions: TopicPartition) -> None:
        """Go on at the first offsets of these partitions (none = all)."""
        self._run(self._inner.seek_to_beginning, *partitions)

    def seek_to_end(self, *partitions: TopicPartition) -> None:
        """Go on behind the last records of these partitions (none = all)."""
        self._run(self._inner.seek_to_end, *partitions)

    def seek_to_time(self, timestamp_ms: int, *partitions: TopicPartition) -> None:
        """Go on at the first record that is not older than `timestamp_ms`, at the end if there is none."""
        self._run(self._inner.seek_to_time, timestamp_ms, *partitions)

    def position(self, partition: TopicPartition) -> int:
        """Offset of the next record to be handed out."""
        return self._run(self._inner.position, partition)

    def pause(self, *partitions: TopicPartition) -> None:
        """Hand nothing out of these partitions (none = all) until `resume`."""
        self._do(self._inner.pause, *partitions)

    def resume(self, *partitions: TopicPartition) -> None:
        """End the pause of these partitions (none = all)."""
        self._do(self._inner.resume, *partitions)

    def paused(self) -> frozenset[TopicPartition]:
        """Partitions that pause."""
        return self._do(self._inner.paused)

    def high_watermark(self, partition: TopicPartition) -> int:
        """The end of the partition as the last fetch saw it; -1 = none has."""
        return self._do(self._inner.high_watermark, partition)

    def beginning_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """The first offset of each partition."""
        return self._run(self._inner.beginning_offsets, partitions)

    def end_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """The offset behind the last record of each partition that may be read."""
        return self._run(self._inner.end_offsets, partitions)

    def offsets_for_times(self, times: Mapping[TopicPartition, int]) -> dict[TopicPartition, OffsetAndTimestamp | None]:
        """The first record of each partition that is not older than the time (ms since 1970); None = there is none."""
        return self._run(self._inner.offsets_for_times, times)

    def skip_corrupt(self) -> dict[TopicPartition, int]:
        """After `CorruptBatch`, `UnsupportedCodec` or `CorruptLog`: go on behind the damage of each partition that met
        some. Returns where. What a broker's disk has damaged is passed to where its log can be read again, which may
        leave out good records between."""
        return self._do(self._inner.skip_corrupt)

    def lag(self) -> dict[TopicPartition, Lag]:
        """How far each partition's end is from where this consumer stands: in records, and in seconds (how long the
        next record has been waiting; 0 at the end)."""
        return self._run(self._inner.lag)

    def commit(self, offsets: Mapping[TopicPartition, int | OffsetAndMetadata] | None = None) -> None:
        """Commit these offsets (of the next record to read), or everything that was handed out until now: this call
        says that it is done. Raises `CommitFailed` when a partition is not this consumer's any more, `OffsetConflict`
        (without membership) when somebody else has committed, `RequestTimedOut` when nobody knows; the other partitions
        are committed all the same. Offsets that are given are looked at first: `UsageError`, and `OffsetOutOfRange`
        when one is past its partition's end; nothing is committed then."""
        self._run(self._inner.commit, offsets)

    def committed(self, *partitions: TopicPartition) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """What the group has committed for these partitions (none = those of this consumer), whoever did it; None =
        nothing. As it is after the call began. After `OffsetConflict`: the next commit replaces that."""
        return self._run(self._inner.committed, *partitions)
