"""Checks a history of transactional workers against what readers saw. No I/O.

Each group of workers must process every input record exactly once. An *attempt* is one try at some input records; the
values that it writes are unique, so every record that is read names its attempt.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

Outcome = Literal["committed", "aborted", "unknown"]
Partition = tuple[str, int]
Anomalies = Iterator[tuple[str, str]]


class Write(NamedTuple):
    """An output record. Only records of the compacted topic have a key."""

    topic: str
    partition: int
    key: str | None
    value: str


class Attempt(NamedTuple):
    """`inputs` are the (partition, offset) pairs whose offsets commit with the `writes`."""

    name: str
    group: str
    inputs: Sequence[tuple[int, int]]
    writes: Sequence[Write]
    outcome: Outcome = "unknown"


class Read(NamedTuple):
    """A record that a `read_committed` consumer returned."""

    offset: int
    write: Write


class History(NamedTuple):
    """Everything that a run observed. All but `attempts` and `readers` are taken after the faults have ended.

    Attributes:
        attempts: What the workers tried.
        readers: The records of each reader that ran during the faults, in the order of arrival.
        final: The output topics, read from the start.
        input_ends: The end offset of each input partition.
        committed: Each group's committed offset by input partition.
        active: The transactional ids that are still open or await a marker.
        unstable: The output partitions whose last stable offset is still below the high watermark.
    """

    attempts: Sequence[Attempt]
    readers: Mapping[str, Sequence[Read]]
    final: Sequence[Read]
    input_ends: Mapping[int, int]
    committed: Mapping[str, Mapping[int, int]]
    active: Sequence[str] = ()
    unstable: Sequence[Partition] = ()


def check(history: History) -> dict[str, list[str]]:
    """Return the anomalies by kind; empty if there are none."""
    checker, found = _Checker(history), defaultdict(list)
    for anomalies in (checker.reads(), checker.atomicity(), checker.offsets(), checker.order(), checker.liveness()):
        for kind, text in anomalies:
            found[kind].append(text)
    return dict(found)


def last_offsets(reads: Sequence[Read]) -> dict[Partition, int]:
    """Return the offset of the last record that was read from each partition."""
    return {read.write[:2]: read.offset for read in reads}


class _Checker:
    def __init__(self, history: History) -> None:
        self._history = history
        self._writers = {write: attempt for attempt in history.attempts for write in attempt.writes}
        self._stored = {read.write for read in history.final}
        self._visible = [a for a in history.attempts if not self._stored.isdisjoint(a.writes)]
        self._newest: dict[str, tuple[int, int]] = {}
        for write in self._stored & self._writers.keys():
            if write.key is not None:
                rank = self._rank(write)
                self._newest[write.key] = max(rank, self._newest.get(write.key, rank))

    def _rank(self, write: Write) -> tuple[int, int]:
        """Order the committed writes of one key, which all come from the input partition with their number."""
        attempt = self._writers[write]
        index = attempt.writes.index(write)
        return max(offset for number, offset in attempt.inputs if number == write.partition), index

    def _may_be_compacted(self, write: Write) -> bool:
        return write.key in self._newest and self._newest[write.key] > self._rank(write)

    def reads(self) -> Anomalies:
        """Every reader sees the same committed records, each once and in order."""
        final = set(self._history.final)
        at_offset: dict[tuple[Partition, int], Write] = {}
        for reader, reads in {"the final reader": self._history.final, **self._history.readers}.items():
            positions: dict[Partition, int] = {}
            seen: set[Write] = set()
            for read in reads:
                offset, write = read
                partition, text = write[:2], f"{reader} read {write} at offset {offset}"
                if (attempt := self._writers.get(write)) is None:
                    yield "unexpected-record", text
                elif attempt.outcome == "aborted":
                    yield "aborted-read", text
                elif read not in final and not self._may_be_compacted(write):
                    yield "lost-write", f"{text}, which is gone"
                if write in seen:
                    yield "duplicate", f"{text} again"
                elif offset <= positions.get(partition, -1):
                    yield "reordered", f"{text}, after offset {positions[partition]}"
                if at_offset.setdefault((partition, offset), write) != write:
                    yield "inconsistent-offset", f"{text}, which also held {at_offset[partition, offset]}"
                positions[partition] = offset
                seen.add(write)
            for offset, write in self._history.final:
                if write not in seen and offset < positions.get(write[:2], -1) and not self._is_replaced(write):
                    yield "skipped-record", f"{reader} skipped {write} at offset {offset}"

    def _is_replaced(self, write: Write) -> bool:
        """Replicas compact independently, so one reader may miss a replaced record that a later one gets."""
        return write in self._writers and self._may_be_compacted(write)

    def atomicity(self) -> Anomalies:
        """A committed attempt is stored whole. One with an unknown outcome is stored whole or not at all."""
        for attempt in self._history.attempts:
            missing = [w for w in attempt.writes if w not in self._stored and not self._may_be_compacted(w)]
            if not missing or attempt.outcome == "aborted":
                continue
            text = f"{attempt.name} ({attempt.outcome}) lacks {len(missing)} records, such as {missing[0]}"
            if not self._stored.isdisjoint(attempt.writes):
                yield "torn-transaction", text
            elif attempt.outcome == "committed":
                yield "lost-write", text

    def offsets(self) -> Anomalies:
        """The committed offsets cover exactly the inputs whose output is stored, and that output is stored once."""
        processed = Counter((attempt.group, *position) for attempt in self._visible for position in attempt.inputs)
        for (group, partition, offset), count in processed.items():
            text = f"{group} has output for input {partition}:{offset}"
            if count > 1:
                yield "duplicate", f"{text} from {count} attempts"
            if offset >= self._history.committed.get(group, {}).get(partition, 0):
                yield "records-without-offset", text
        for group, committed in self._history.committed.items():
            for partition, end in committed.items():
                for offset in range(end):
                    if (group, partition, offset) not in processed:
                        yield "offset-without-records", f"{group} has no output for input {partition}:{offset}"

    def order(self) -> Anomalies:
        """A group's output for one input partition is in input order."""
        latest: dict[tuple[str, int, Partition], int] = {}
        for offset, write in self._history.final:
            if (attempt := self._writers.get(write)) is None:
                continue
            for partition, input_offset in dict(attempt.inputs).items():
                stream = attempt.group, partition, write[:2]
                if input_offset < latest.get(stream, 0):
                    yield "reordered", f"{write} at offset {offset} follows the output of a later input"
                latest[stream] = input_offset

    def liveness(self) -> Anomalies:
        """After the faults, groups and readers reach the end, and every transaction ends."""
        history = self._history
        for group, committed in history.committed.items():
            for partition, end in history.input_ends.items():
                if (offset := committed.get(partition, 0)) < end:
                    yield "stuck-group", f"{group} is at {offset} of {end} in input partition {partition}"
        for reader, reads in history.readers.items():
            positions = last_offsets(reads)
            for partition, last in last_offsets(history.final).items():
                if (offset := positions.get(partition, -1)) < last:
                    yield "stuck-reader", f"{reader} is at {offset} of {last} in {partition}"
        for name in history.active:
            yield "stuck-transaction", f"{name} has not ended"
        for partition in history.unstable:
            yield "stuck-transaction", f"the last stable offset of {partition} is below its high watermark"
