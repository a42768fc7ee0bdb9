"""Messages that pause and resume a group or queue (O12). Any broker serves them.

A running group is reset with `ResetOffsetsRequest.pause`, and `GroupInfo.pauses` describes a group's pauses.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct, field

from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_PAUSE_MS, MAX_PAUSE_REASON
from flyq.model.messages.core import Message, Millis, Name, Number
from flyq.model.messages.group import GroupId

PauseState: TypeAlias = Literal["pausing", "paused"]
Reason: TypeAlias = Annotated[str, Meta(max_length=MAX_PAUSE_REASON)]
Scope: TypeAlias = Annotated[
    dict[Name, Annotated[tuple[Number, ...], Meta(max_length=MAX_COMMIT_ENTRIES)]], Meta(max_length=MAX_COMMIT_ENTRIES)
]
"""Partition numbers by topic name. A topic without numbers stands for all its partitions, also later ones."""


def _includes(scope: Mapping[str, Sequence[int]], topic: str, partition: int) -> bool:
    numbers = scope.get(topic)
    if not numbers:
        return numbers is not None
    position = bisect_left(numbers, partition)
    return position < len(numbers) and numbers[position] == partition


class Pause(Struct, frozen=True, omit_defaults=True):
    """One pause of a group, as the metadata stores it.

    Attributes:
        index: The Raft index of the command that began it.
        since_ms: When it began.
        user: Who began it.
        reason: The user's reason.
        topics: What was paused, with sorted numbers. It is empty for the whole group.
        resumed: The part that has been resumed since.
        until_ms: When the coordinator ends it, or 0 for never.
        for_reset: A reset of offsets holds it, and ends it.
        fence_ms: If not 0, the coordinator removes the members that have not released after this long.
        late: The members that hold up a classic group's rebalance, which only the coordinator knows.
    """

    index: int
    since_ms: int
    user: str = ""
    reason: str = ""
    topics: Scope = {}
    resumed: Scope = {}
    until_ms: int = 0
    for_reset: bool = False
    fence_ms: int = 0
    late: tuple[bytes, ...] = ()

    def covers(self, topic: str, partition: int) -> bool:
        """Return whether this pause applies to a partition."""
        is_named = not self.topics or _includes(self.topics, topic, partition)
        return is_named and not _includes(self.resumed, topic, partition)


class PauseInfo(Pause, frozen=True):
    """A pause and its progress.

    Attributes:
        state: `pausing` until no member has a paused partition and no job runs in one, and then `paused`.
        waiting_for: The ids of the members that have yet to release.
        running_jobs: The number of a queue's locked jobs in the paused partitions.
    """

    state: PauseState = "paused"
    waiting_for: tuple[bytes, ...] = ()
    running_jobs: int = 0


def is_paused(pauses: Iterable[Pause], topic: str, partition: int) -> bool:
    """Return whether any of the pauses applies to a partition."""
    return any(pause.covers(topic, partition) for pause in pauses)


class PauseGroupRequest(Message):
    """Pauses `topics`, or the whole group if that is empty. It replaces an earlier pause of the same partitions.

    The pause ends after `duration_ms`, unless that is 0. The broker responds once the members have released, or after
    `wait_ms`. Fails with `UnknownGroup`, or with `WrongGroupType` if the members are not plain consumers or workers.
    """

    group: GroupId
    reason: Reason
    topics: Scope = field(default_factory=dict)
    duration_ms: Annotated[int, Meta(ge=0, le=MAX_PAUSE_MS)] = 0
    wait_ms: Millis = 0
    timeout_ms: Millis = 30_000
    dry_run: bool = False


class PauseGroupResponse(Message):
    """The new pause, with its progress at the end of the wait."""

    pause: PauseInfo


class ResumeGroupRequest(Message):
    """Resumes `topics`, or the whole group if that is empty. The pause of a reset in progress stays."""

    group: GroupId
    topics: Scope = field(default_factory=dict)
    reason: Reason = ""
    timeout_ms: Millis = 30_000
    dry_run: bool = False


class ResumeGroupResponse(Message):
    """`changed` is false if none of the partitions was paused."""

    changed: bool = False
