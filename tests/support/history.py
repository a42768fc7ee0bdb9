"""A history of what clients of a cluster did and saw: recorded as JSON lines, judged by `history_check`.

A send is invoked, then it is `ok` (acknowledged, with its offset), `fail` (surely not in the log) or `info` (it may be
there once or not at all; so is one that was never completed). Polls tell what a reader was given, in order. Events of
all threads and tasks go into one file in the order in which they happened; invoke a send right before the call that
takes the record, with no await between, or the order of a process's sends is not known.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec

from flyq.client.records import ConsumerRecord, RecordMetadata
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition

_BUFFER = 1 << 20


class Event(msgspec.Struct, gc=False, tag_field="e", omit_defaults=True):
    """One line. `process` names a client that sends, or reads, one thing after the other."""


class Invoke(Event, tag="invoke"):
    """A record is about to be sent; no other send of the history has its value."""

    id: int
    process: str
    topic: str
    value: str


class Ok(Event, tag="ok"):
    """It was acknowledged. `offset` -1 = it is in the log, nobody knows where."""

    id: int
    partition: int
    offset: int


class Info(Event, tag="info"):
    """Nobody knows what became of it."""

    id: int
    why: str = ""


class Fail(Event, tag="fail"):
    """It was refused: it is in no log and never will be."""

    id: int
    why: str = ""


class Poll(Event, tag="poll"):
    """A reader was given these (offset, value) of one partition."""

    process: str
    topic: str
    partition: int
    records: list[tuple[int, str]]


class Assign(Event, tag="assign"):
    """From now on a reader reads these partitions. It had chosen them itself and goes on where it stood in those that
    it keeps; or (`subscribed`) a group gave them to it, and it may begin anywhere in each."""

    process: str
    partitions: list[tuple[str, int]]
    subscribed: bool = False


class Seek(Event, tag="seek"):
    """A reader goes on at this offset."""

    process: str
    topic: str
    partition: int
    offset: int


AnyEvent = Invoke | Ok | Info | Fail | Poll | Assign | Seek
_DECODER = msgspec.json.Decoder(AnyEvent)


class History:
    """Writes events into a new file; every method may be called from any thread. A context manager."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("xb", buffering=_BUFFER)
        self._encoder = msgspec.json.Encoder()
        self._lock = threading.Lock()
        self._next = 0

    def __enter__(self) -> History:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Nothing more comes. May be called twice."""
        with self._lock:
            self._file.close()

    def invoke(self, process: str, topic: str, value: str) -> int:
        """A record is about to be sent; returns the number by which its end is told."""
        with self._lock:
            number = self._next
            self._next += 1
            self._write(Invoke(number, process, topic, value))
        return number

    def ok(self, number: int, partition: int, offset: int) -> None:
        """The send was acknowledged."""
        self.event(Ok(number, partition, offset))

    def info(self, number: int, why: str = "") -> None:
        """Nobody knows what became of the send."""
        self.event(Info(number, why))

    def fail(self, number: int, why: str = "") -> None:
        """The send was refused."""
        self.event(Fail(number, why))

    def settle(self, number: int, outcome: RecordMetadata | BaseException | None) -> None:
        """How the client says that the send ended. An error is a refusal only when the client vouches for that
        (docs/guides/producers.md); whatever is not its own error, and an acknowledgement without an offset, says
        nothing."""
        if isinstance(outcome, RecordMetadata):
            if outcome.offset >= 0:
                self.ok(number, outcome.partition, outcome.offset)
            else:
                self.info(number, "no answer was asked for")
        elif isinstance(outcome, FlyqError) and outcome.details.get("outcome") != "unknown":
            self.fail(number, f"{type(outcome).__name__}: {outcome}")
        else:
            self.info(number, f"{type(outcome).__name__}: {outcome}")

    def poll(self, process: str, topic: str, partition: int, records: Iterable[tuple[int, str]]) -> None:
        """A reader was given these (offset, value)."""
        self.event(Poll(process, topic, partition, list(records)))

    def polled(self, process: str, found: dict[TopicPartition, list[ConsumerRecord]]) -> int:
        """What `getmany` returned; how many records that were."""
        for (topic, partition), records in found.items():
            self.poll(process, topic, partition, [(r.offset, (r.value or b"").decode()) for r in records])
        return sum(map(len, found.values()))

    def assign(self, process: str, partitions: Iterable[tuple[str, int]], *, subscribed: bool = False) -> None:
        """A reader reads these partitions from now on."""
        self.event(Assign(process, [tuple(tp) for tp in partitions], subscribed))  # type: ignore[misc]

    def seek(self, process: str, topic: str, partition: int, offset: int) -> None:
        """A reader goes on at this offset."""
        self.event(Seek(process, topic, partition, offset))

    def event(self, event: Event) -> None:
        """Write an event down."""
        with self._lock:
            self._write(event)

    def events(self) -> Iterator[AnyEvent]:
        """All so far, from the file."""
        with self._lock:
            if not self._file.closed:
                self._file.flush()
        return read_history(self.path)

    def _write(self, event: Event) -> None:
        self._file.write(self._encoder.encode(event) + b"\n")


class BadHistory(Exception):
    """The file, or the order of its events, is not a history: the recorder's fault, and nothing is judged."""


def read_history(path: Path) -> Iterator[AnyEvent]:
    """Events of a file. A last line without its end is left out: its writer was killed. Raises `BadHistory`."""
    decode: Any = _DECODER.decode
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                yield decode(line)
            except msgspec.MsgspecError as error:
                raise BadHistory(f"{path}:{number}: {error}") from None
