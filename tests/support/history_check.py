"""Checks a history (`history.py`) for the anomalies defined by jepsen.tests.kafka. Does no I/O.

| anomaly | meaning |
|---|---|
| lost-write | acknowledged but never read, although its partition was read up to that offset or beyond |
| unseen | acknowledged, but no reader got that far: either lost or not yet read |
| duplicate | one value at two log positions (an acknowledged offset counts as a position) |
| inconsistent-offsets | one offset with two values |
| poll-skip | a reader skipped a record that is known to exist |
| nonmonotonic-poll | a reader received the same or an earlier offset without seeking |
| nonmonotonic-send | a process's later send has a lower offset than its earlier send to the same partition |
| failed-write-read | a rejected send is in the log |
| never-written | a value was read that had not been sent |

A send that ended as `info`, or never ended, may be in the log at most once; if it was read, its order is checked too.
A reader's position in a partition holds until the reader loses the partition, seeks, or gets a group assignment.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from tests.support.history import AnyEvent, Assign, BadHistory, Fail, Info, Invoke, Ok, Poll, Seek

KINDS = (
    "lost-write", "unseen", "duplicate", "inconsistent-offsets", "poll-skip", "nonmonotonic-poll",
    "nonmonotonic-send", "failed-write-read", "never-written",
)  # fmt: skip
_KEPT = 20
_OPEN, _OK, _INFO, _FAIL = range(4)
_NOWHERE = -1

Place = tuple[str, int]
"""A partition: topic and number."""


class Report(NamedTuple):
    """Anomalies and totals of a history. `found` counts each kind of anomaly; `examples` describes the first few."""

    found: dict[str, int]
    examples: dict[str, list[str]]
    sends: int
    acknowledged: int
    unknown: int
    refused: int
    records_read: int
    values_read: int

    @property
    def is_clean(self) -> bool:
        """Whether no anomaly was found."""
        return not self.found

    def __str__(self) -> str:
        lines = [
            f"{self.sends} sends ({self.acknowledged} acknowledged, {self.unknown} unknown, {self.refused} refused), "
            f"{self.records_read} records read, {self.values_read} different ones"
        ]
        for kind, count in self.found.items():
            lines.append(f"{kind}: {count}")
            lines += [f"  {example}" for example in self.examples[kind]]
        return "\n".join(lines)


def check(events: Iterable[AnyEvent]) -> Report:
    """Check a complete history. Raises `BadHistory` if it is malformed."""
    judge = _Judge()
    judge.read(events)
    judge.conclude()
    return judge.report()


class _Judge:
    def __init__(self) -> None:
        self.found: dict[str, int] = defaultdict(int)
        self.examples: dict[str, list[str]] = defaultdict(list)
        # Parallel arrays indexed by send id, because there may be millions of sends.
        self.values: list[str] = []
        self.processes: list[str] = []
        self.topics: list[str] = []
        self.states = bytearray()
        self.acked: list[int] = []
        self.acked_in: list[int] = []
        self.read_at: list[int] = []
        self.read_in: list[Place | None] = []
        self.number_of: dict[str, int] = {}
        # partitions and readers
        self.logs: dict[Place, dict[int, str]] = defaultdict(dict)
        self.positions: dict[str, dict[Place, int | None]] = defaultdict(dict)
        self.gaps: list[tuple[str, Place, int, int]] = []
        self.records_read = 0

    def tell(self, kind: str, what: str) -> None:
        self.found[kind] += 1
        if len(self.examples[kind]) < _KEPT:
            self.examples[kind].append(what)

    # -- events -------------------------------------------------------------------------------------------

    def read(self, events: Iterable[AnyEvent]) -> None:
        takes = {
            Invoke: self.invoke,
            Ok: self.ok,
            Info: self.info,
            Fail: self.fail,
            Poll: self.poll,
            Assign: self.assign,
            Seek: self.seek,
        }
        for event in events:
            takes[type(event)](event)  # type: ignore[operator]

    def invoke(self, event: Invoke) -> None:
        number = len(self.values)
        if event.id != number:
            raise BadHistory(f"send {event.id} where {number} was to come")
        if self.number_of.setdefault(event.value, number) != number:
            raise BadHistory(f"the value {event.value!r} was sent by {self.number_of[event.value]} already")
        self.values.append(event.value)
        self.processes.append(event.process)
        self.topics.append(event.topic)
        self.states.append(_OPEN)
        self.acked.append(_NOWHERE)
        self.acked_in.append(_NOWHERE)
        self.read_at.append(_NOWHERE)
        self.read_in.append(None)

    def end(self, number: int, state: int) -> None:
        if not 0 <= number < len(self.states) or self.states[number] != _OPEN:
            raise BadHistory(f"send {number} ends without having begun, or twice")
        self.states[number] = state

    def ok(self, event: Ok) -> None:
        self.end(event.id, _OK)
        self.acked[event.id] = event.offset
        self.acked_in[event.id] = event.partition

    def info(self, event: Info) -> None:
        self.end(event.id, _INFO)

    def fail(self, event: Fail) -> None:
        self.end(event.id, _FAIL)

    def assign(self, event: Assign) -> None:
        before = self.positions[event.process]
        self.positions[event.process] = {
            place: None if event.subscribed else before.get(place) for place in map(_place, event.partitions)
        }

    def seek(self, event: Seek) -> None:
        self.positions[event.process][event.topic, event.partition] = event.offset

    def poll(self, event: Poll) -> None:
        place = (event.topic, event.partition)
        log, positions, number_of, read_at = (
            self.logs[place],
            self.positions[event.process],
            self.number_of,
            self.read_at,
        )
        position = positions.get(place)
        for offset, value in event.records:
            if log.setdefault(offset, value) != value:
                self.tell("inconsistent-offsets", f"{_at(place, offset)}: {log[offset]!r} and {value!r} were read")
            if offset != position and position is not None:
                self.gaps.append((event.process, place, position, offset))
            position = offset + 1
            number = number_of.get(value)
            if number is None:
                self.tell("never-written", f"{_at(place, offset)}: {value!r} was read by {event.process}")
            elif read_at[number] == _NOWHERE:
                read_at[number], self.read_in[number] = offset, place
            elif read_at[number] != offset or self.read_in[number] != place:
                self.tell("duplicate", f"{value!r} was read at {self.where_read(number)} and {_at(place, offset)}")
        positions[place] = position
        self.records_read += len(event.records)

    # -- final checks -------------------------------------------------------------------------------------

    def conclude(self) -> None:
        acks = self.acknowledgements()
        self.judge_readers(acks)
        ends = {place: max(log, default=_NOWHERE) for place, log in self.logs.items()}
        latest: dict[tuple[str, Place], tuple[int, int]] = {}
        for number, state in enumerate(self.states):
            offset, place = self.read_at[number], self.read_in[number]
            if state == _FAIL:
                if place is not None:
                    self.tell("failed-write-read", f"{self.values[number]!r} was read at {self.where_read(number)}")
                continue
            if state == _OK:
                acked_in = (self.topics[number], self.acked_in[number])
                if place is None:
                    self.judge_unread(number, acked_in, ends.get(acked_in, _NOWHERE))
                offset, place = (self.acked[number], acked_in) if self.acked[number] >= 0 else (offset, place)
            if place is not None and offset >= 0:
                key = (self.processes[number], place)
                before, first = latest.get(key, (_NOWHERE, _NOWHERE))
                if offset < before:  # Equal offsets were already reported as inconsistent-offsets.
                    self.tell(
                        "nonmonotonic-send",
                        f"{key[0]} sent {self.values[first]!r} ({_at(place, before)}) before {self.values[number]!r} "
                        f"({_at(place, offset)})",
                    )
                latest[key] = (offset, number)

    def acknowledgements(self) -> dict[Place, dict[int, str]]:
        """Return acknowledged values by partition and offset, reporting conflicts among them and with reads."""
        acks: dict[Place, dict[int, str]] = defaultdict(dict)
        for number, offset in enumerate(self.acked):
            if offset < 0:
                continue
            value, place = self.values[number], (self.topics[number], self.acked_in[number])
            if (other := acks[place].setdefault(offset, value)) != value:
                self.tell("inconsistent-offsets", f"{_at(place, offset)}: {other!r} and {value!r} were acknowledged")
            read = self.logs[place].get(offset) if place in self.logs else None
            if read is not None and read != value:
                what = f"{value!r} was acknowledged, {read!r} was read"
                self.tell("inconsistent-offsets", f"{_at(place, offset)}: {what}")
            if self.read_in[number] is not None and (self.read_at[number], self.read_in[number]) != (offset, place):
                what = f"was acknowledged at {_at(place, offset)} and read at {self.where_read(number)}"
                self.tell("duplicate", f"{value!r} {what}")
        return acks

    def judge_readers(self, acks: dict[Place, dict[int, str]]) -> None:
        known: dict[Place, list[int]] = {}
        for process, place, position, offset in self.gaps:
            if offset < position:
                self.tell("nonmonotonic-poll", f"{process}: {_at(place, offset)} came at position {position}")
                continue
            if place not in known:
                known[place] = sorted(self.logs[place].keys() | acks.get(place, {}).keys())
            at = bisect_left(known[place], position)
            if known[place][at] < offset:  # `at` is in range, because `offset` itself is known.
                what = f"{_at(place, offset)} came at position {position}, over {known[place][at]}"
                self.tell("poll-skip", f"{process}: {what}")

    def judge_unread(self, number: int, place: Place, end: int) -> None:
        offset, value = self.acked[number], self.values[number]
        if 0 <= offset <= end:
            self.tell("lost-write", f"{value!r}, acknowledged at {_at(place, offset)}; {end} was read")
        else:
            self.tell("unseen", f"{value!r}, acknowledged at {_at(place, offset)}; read up to {end}")

    def where_read(self, number: int) -> str:
        place = self.read_in[number]
        return "?" if place is None else _at(place, self.read_at[number])

    def report(self) -> Report:
        states = self.states
        return Report(
            {kind: self.found[kind] for kind in KINDS if kind in self.found},
            dict(self.examples),
            len(states),
            states.count(_OK),
            states.count(_OPEN) + states.count(_INFO),
            states.count(_FAIL),
            self.records_read,
            sum(place is not None for place in self.read_in),
        )


def _place(partition: tuple[str, int]) -> Place:
    return (partition[0], partition[1])


def _at(place: Place, offset: int) -> str:
    return f"{place[0]}-{place[1]}@{offset}"
