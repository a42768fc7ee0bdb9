"""The `flyq doctor` check for consumer groups that are far behind. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import INFO, WARNING, Finding
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rows import PartitionLag
from flyq.model.reports.limits import Priority, abbreviate, group_priority
from flyq.model.units import counted, short_seconds

_ONE_READER = (
    "a partition has one reader, so its consumer is stuck or too slow: flyq admin groups describe names it; check its "
    "log, and whether one key gets most records"
)
_BUSY_MEMBERS = (
    "check members with flyq admin groups describe; if none is stuck, add consumers, up to one per partition"
)
_NO_READER = "check members with flyq admin groups describe; start consumers, or delete the group if it is unused"


class _Late(NamedTuple):
    """A partition in which a group is behind. `age_seconds` is by the record's timestamp, which may hide a wait."""

    position: PartitionLag
    seconds: float
    age_seconds: float


def group_lag(facts: Facts) -> Iterator[Finding]:
    """Report groups that are far behind, each with its worst partition.

    A wait that the record's timestamp does not show is only information, because consumers may wait for that time.
    """
    lagging: dict[bytes, list[_Late]] = {}
    dated_ahead: dict[bytes, list[_Late]] = {}
    for late in _late_partitions(facts):
        (lagging if is_lagging(late.age_seconds) else dated_ahead).setdefault(late.position.group, []).append(late)
    if observations := [_observation(found) for group, found in sorted(dated_ahead.items()) if group not in lagging]:
        advice = "unless the consumers wait for their records' timestamps, check them and the producers' clocks"
        observation = f"{abbreviate(observations)}, at a record that is dated after its arrival"
        yield Finding(INFO, codes.CONSUMER_LAG, "groups", observation, advice)
    running = {listing.group for listing in facts.groups if listing.members}

    def priority(group: bytes) -> Priority:
        seconds = max(late.seconds for late in lagging[group])  # a group that stopped long ago is far behind
        return group_priority(has_members=group in running, is_queue=False, lag=seconds, idle=seconds)

    ranked = sorted(lagging, key=priority)
    by_advice: dict[str, list[str]] = {}
    for group in ranked:
        advice = _advice(facts, [late.position for late in lagging[group]], has_members=group in running)
        by_advice.setdefault(advice, []).append(_text(group))
    if ranked:
        steps = [f"For {abbreviate(names)}: {text}" for text, names in by_advice.items()]
        advice = ". ".join(steps if len(steps) > 1 else by_advice)
        observation = abbreviate([_observation(lagging[group]) for group in ranked])
        yield Finding(WARNING, codes.CONSUMER_LAG, counted(len(ranked), "group"), observation, advice)


def _late_partitions(facts: Facts) -> Iterator[_Late]:
    committing = {listing.group for listing in facts.groups if listing.partitions}
    reported = facts.reported_lags()
    waits = {(it.group, it.topic, it.partition): it.wait_seconds for it in facts.group_partitions}
    for position in facts.lagging:
        if position.committed < 0 and position.group not in committing:
            continue  # see `unread_records.without_commit`
        if position.jobs is not None or position.seconds is None:
            continue
        seconds = max(position.seconds, waits.get((position.group, position.topic, position.partition), 0))
        if reported[position.group].is_late_in(position.topic, seconds):
            yield _Late(position, seconds, position.seconds)


def _observation(partitions: Sequence[_Late]) -> str:
    position, seconds, _ = max(partitions, key=lambda late: late.seconds)
    location = f"{position.topic}-{position.partition} ({position.lag:,} records)"
    return f"{_text(position.group)} is {short_seconds(seconds)} behind in {location}"


def _advice(facts: Facts, late: Sequence[PartitionLag], *, has_members: bool) -> str:
    """More consumers help only if a late partition has no reader, or shares its reader with another."""
    if not has_members:
        group = late[0].group
        # Leaders give no status to a group whose members have left, but do if its consumers commit without joining.
        is_reading = group in facts.recently_committed and any(
            it.statuses for it in facts.consumer_groups if it.group == group
        )
        return _ONE_READER if is_reading and len(late) == 1 else _NO_READER
    owners = {facts.owners.get(it.group, {}).get(f"{it.topic}-{it.partition}") for it in late}
    return _ONE_READER if None not in owners and len(owners) == len(late) else _BUSY_MEMBERS


def reported_by_leaders(facts: Facts) -> Iterator[Finding]:
    """Report the groups that are far behind in records that this client may not read. Their leaders know the age."""
    reported = facts.reported_lags()
    unmeasured = {it.group for it in facts.lagging if it.jobs is None and it.topic in facts.unreadable_topics}
    unmeasured -= {late.position.group for late in _late_partitions(facts) if is_lagging(late.age_seconds)}
    committing = {listing.group for listing in facts.groups if listing.partitions}
    observations = [
        f"{_text(group)} is {short_seconds(total.age.known)} behind"
        for group in sorted(unmeasured & committing)
        if (total := reported[group]).late and is_lagging(total.age.known)
    ]
    if observations:
        advice = "check members and partitions with flyq admin groups describe"
        yield Finding(
            WARNING, codes.CONSUMER_LAG, counted(len(observations), "group"), abbreviate(observations), advice
        )


def _text(group: bytes) -> str:
    return group.decode("utf-8", "backslashreplace")
