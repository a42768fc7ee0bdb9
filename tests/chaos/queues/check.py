"""Checks the history of one share group. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import NamedTuple


class Event(NamedTuple):
    """A line of a worker's journal: a job was `delivered`, `early`, `finished`, or its accept was `confirmed`.

    `at` is the machine's monotonic time. For a delivery it is the earliest time at which the broker can have sent the
    job, because a paused worker or a delayed response may start a job that another worker has since finished.
    """

    kind: str
    job: str
    partition: int
    offset: int
    at: float
    worker: str


class History(NamedTuple):
    """`offsets` has the group's committed offsets by partition, each with the time by which they were read."""

    acknowledged: Collection[str]
    events: Sequence[Event]
    dead_letters: Collection[str]
    offsets: Sequence[tuple[float, Mapping[int, int]]]
    ends: Mapping[int, int]


def _confirmation_times(history: History) -> dict[tuple[int, int], float]:
    """`run` does not report confirmations, but a committed offset confirms every record below it."""
    times: dict[tuple[int, int], float] = defaultdict(lambda: inf)
    reached: dict[int, int] = defaultdict(int)
    for at, offsets in history.offsets:
        for partition, end in offsets.items():
            times.update({(partition, offset): at for offset in range(reached[partition], end)})
            reached[partition] = max(reached[partition], end)
    for event in history.events:
        if event.kind == "confirmed":
            times[event.partition, event.offset] = min(times[event.partition, event.offset], event.at)
    return times


def check_ticks(ticks: Collection[tuple[int, int]], interval_ms: int, healthy_ms: int) -> dict[str, list[str]]:
    """Check one schedule's jobs, each a tick and its time of sending. The faults had ended by `healthy_ms`."""
    pairs = list(pairwise(sorted(ticks)))
    found = {
        "repeated-tick": [str(tick) for (tick, _), (following, _) in pairs if following == tick],
        # A job stands for the ticks until it was sent, and no later ones.
        "lost-tick": [f"after {tick}" for (tick, sent), (following, _) in pairs if following > sent + interval_ms],
        "stuck-schedule": [] if any(tick > healthy_ms for tick, _ in ticks) else [f"no tick after {healthy_ms}"],
    }
    return {kind: texts for kind, texts in found.items() if texts}


def check(history: History) -> dict[str, list[str]]:
    """Return the anomalies by kind."""
    finished = {event.job for event in history.events if event.kind == "finished"}
    confirmed = _confirmation_times(history)
    committed = history.offsets[-1][1] if history.offsets else {}
    found = {
        "stuck-queue": [
            f"partition {partition} is at {committed.get(partition)} of {end}"
            for partition, end in history.ends.items()
            if committed.get(partition, 0) < end
        ],
        "lost-job": sorted({*history.acknowledged} - finished - {*history.dead_letters}),
        "early-job": [str(event) for event in history.events if event.kind == "early"],
        "repeated-job": [
            f"{event}, at least {late:.1f} s after its confirmation"
            for event in history.events
            if event.kind == "delivered" and (late := event.at - confirmed[event.partition, event.offset]) > 0
        ],
    }
    return {kind: texts for kind, texts in found.items() if texts}
