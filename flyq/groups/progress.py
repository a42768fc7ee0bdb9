"""Whether new groups gain on their logs, and whether queues finish jobs, from regular samples. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from flyq.metadata.image.group_image import GroupState, PartitionKey
from flyq.model.reports.group_lag import is_lagging

MAX_NEW_GROUPS = 10_000

Outcomes = Mapping[tuple[bytes, str], int]
"""The number of jobs by queue and outcome."""


@dataclass(slots=True)
class _Gain:
    """`above_lowest` is how far a group's lag is above its lowest value, which it reached at `lowest_ms`."""

    lowest_ms: int
    above_lowest: int = 0
    samples: int = 0
    has_fallen: bool = False
    lags: Mapping[PartitionKey, int] = field(default_factory=dict)


class NewGroups:
    """A group is new from its first offset, until its lag has reached no new low for `GROUP_LATE_SECONDS`."""

    def __init__(self) -> None:
        self._started_ms: dict[bytes, int] = {}
        self._gains: dict[bytes, _Gain] = {}

    def changed(self, group_id: bytes, old: GroupState | None, new: GroupState | None, now_ms: int) -> None:
        if new is None or not len(new.offsets):
            self._forget(group_id)
        elif old is None or not len(old.offsets):
            self._started_ms[group_id], self._gains[group_id] = now_ms, _Gain(now_ms)
            if len(self._started_ms) > MAX_NEW_GROUPS:
                self._forget(next(iter(self._started_ms)))

    def _forget(self, group_id: bytes) -> None:
        self._started_ms.pop(group_id, None)
        self._gains.pop(group_id, None)

    def started_ms(self, group_id: bytes) -> int:
        """Return when a group stored its first offset, or 0 if this broker did not see that."""
        return self._started_ms.get(group_id, 0)

    def is_new(self, group_id: bytes, now_ms: int) -> bool:
        gain = self._gains.get(group_id)
        return gain is not None and not is_lagging((now_ms - gain.lowest_ms) / 1000)

    def is_gaining(self, group_id: bytes, now_ms: int) -> bool:
        """Return whether a group is new, and its lag has fallen or lacks the two samples that could show that."""
        return self.is_new(group_id, now_ms) and (self._gains[group_id].has_fallen or self._gains[group_id].samples < 2)

    def sample(self, lags: Mapping[bytes, Mapping[PartitionKey, int]], now_ms: int) -> Iterator[None]:
        """Record the lags of the new groups. Yields after each, so that other tasks can run."""
        for group_id in list(self._gains):
            if self.is_new(group_id, now_ms):
                gain, current = self._gains[group_id], lags.get(group_id, {})
                # A partition that is in only one sample has neither gained nor lost.
                gain.above_lowest += sum(lag - gain.lags.get(key, lag) for key, lag in current.items())
                gain.lags, gain.samples = current, gain.samples + 1
                if gain.above_lowest < 0:
                    gain.above_lowest, gain.lowest_ms, gain.has_fallen = 0, now_ms, True
            else:
                self._gains.pop(group_id, None)
            yield


class QueueFailures:
    """Counts each queue's failed attempts since its last success. `outcomes` returns this broker's current counts."""

    def __init__(self, outcomes: Callable[[], Outcomes]) -> None:
        self._outcomes = outcomes
        self._successes: dict[bytes, tuple[int, int, int]] = {}
        """The accepted jobs, the failed attempts and the time, at the first sample after each queue's last success."""

    def sample(self, now_ms: int) -> None:
        earlier, self._successes = self._successes, {}
        for (queue, outcome), count in self._outcomes().items():
            if outcome == "accepted" and count:
                last = earlier.get(queue)
                self._successes[queue] = last if last and last[0] == count else (count, self._failures(queue), now_ms)

    def failed_attempts(self, queue: bytes, now_ms: int) -> int | None:
        """Return the failed attempts since the last success, or None if that was within `GROUP_LATE_SECONDS`."""
        accepted, failures, at_ms = self._successes.get(queue, (0, 0, 0))
        if self._outcomes().get((queue, "accepted"), 0) != accepted:
            return None
        return self._failures(queue) - failures if not accepted or is_lagging((now_ms - at_ms) / 1000) else None

    def _failures(self, queue: bytes) -> int:
        return sum(self._outcomes().get((queue, outcome), 0) for outcome in ("released", "expired"))
