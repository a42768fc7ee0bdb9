"""Where a consumer stands in one partition; see `fetch_state`, whose part it is."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.records.header import BatchHeader


class Reset(NamedTuple):
    """A position that must be looked up: `at` is a timestamp, AT_EARLIEST or AT_LATEST."""

    at: int


POLICY = {"earliest": Reset(AT_EARLIEST), "latest": Reset(AT_LATEST), "none": None}


class Received(NamedTuple):
    """A batch that waits to be handed out."""

    data: memoryview
    header: BatchHeader


class PartitionState:
    """One partition; see the module. `error` is raised to the user when he comes to it, until he seeks or skips;
    `reset` is a look-up of the position that is to be made. `moves` counts how often it was sent elsewhere
    (the last time to `moved_to`), `generation` also how often what it had received was dropped to be read again.
    `anew`: it was sent there because its offset was not in the log; who keeps offsets takes it back."""

    __slots__ = (
        "anew", "attempts", "buffered", "empty", "error", "fetch_from", "generation", "high_watermark", "in_flight",
        "last_epoch", "log_start", "moved_to", "moves", "paused", "position", "ready", "reset", "retry_at", "skip_to",
        "topic_id", "tp", "trouble",
    )  # fmt: skip

    def __init__(self, tp: TopicPartition, topic_id: int) -> None:
        self.tp = tp
        self.topic_id = topic_id
        self.position = -1
        self.moved_to = -1
        self.anew = False
        self.empty = range(0)
        """The offsets after the last decoded record that compaction has left without records."""
        self.fetch_from = -1
        self.last_epoch = -1
        self.reset: Reset | None = None
        self.paused = False
        self.generation = 0
        self.moves = 0
        self.in_flight = 0
        self.ready: deque[Received] = deque()
        self.buffered = 0
        self.error: FlyqError | None = None
        self.skip_to = -1
        self.high_watermark = -1
        self.log_start = -1
        self.attempts = 0
        self.retry_at = 0.0
        self.trouble: FlyqError | None = None

    def move(self, offset: int) -> None:
        """Go on at `offset`: what was received, asked for or wrong before does not count any more."""
        self.moves += 1
        self.empty = range(0)
        self.position = self.moved_to = offset
        self.read_again()

    def read_again(self) -> None:
        """Go on at `position`, likewise."""
        self.fetch_from = self.position
        self.last_epoch = -1
        self.reset = None
        self.error = None
        self.skip_to = -1
        self.generation += 1
        self.in_flight = 0
        self.ready.clear()
        self.buffered = 0
        self.retry_at = 0.0

    def look_up(self, reset: Reset) -> None:
        """Go on at an offset that is still to be asked for."""
        self.move(-1)
        self.reset = reset

    def where(self) -> dict[str, Any]:
        """The fields of an event about it."""
        return {"topic": self.tp.topic, "partition": self.tp.partition}
