"""Checks of consumer groups: their lag, coordinators and waiting clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from flyq.health import codes
from flyq.health.checks.clocks import explained_groups
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, group_subject, passed
from flyq.model.messages.offset import GroupListing, WaitingClients
from flyq.model.names import group_text
from flyq.model.reports.group_lag import GROUP_LATE_SECONDS, is_lagging
from flyq.model.reports.lag_rows import LagTotal, PartitionLag
from flyq.model.reports.lag_rules import PAUSED
from flyq.model.reports.limits import Priority, abbreviate, group_priority
from flyq.model.units import short_seconds

_ONE_READER = (
    "a partition has one reader, so its consumer is stuck or too slow: flyq admin groups describe names it; check its "
    "log, and whether one key gets most records"
)
_BUSY_MEMBERS = (
    "check members with flyq admin groups describe; if none is stuck, add consumers, up to one per partition"
)
_NO_READER = "check members with flyq admin groups describe; start consumers, or delete the group if it is unused"


class _Late(NamedTuple):
    """A partition in which a group's next record has waited for `seconds`."""

    position: PartitionLag
    seconds: float


def lag(facts: Facts) -> Iterator[Finding]:
    """Report the late groups and queues, those in use first.

    The partitions' leaders decide, unless the collector has measured the age of a group's records itself.
    """
    measured = _late_partitions(facts)
    listings = {listing.group: listing for listing in facts.groups}
    judged = {it.group for it in facts.lagging if it.jobs is None and it.seconds is not None}
    judged -= {it.group for it in facts.lagging if it.topic in facts.unreadable_topics}
    judged |= explained_groups(facts).keys()
    ranked: list[tuple[Priority, bytes, Finding]] = []
    for group in {*measured, *(group for group, total in facts.reported_lags.items() if total.late)}:
        listing, total = listings.get(group, GroupListing(group)), facts.reported_lags[group]
        candidates = [_measured(facts, listing, measured[group])] if group in measured else []
        # A consumer group without offsets may never commit.
        if total.late and (total.jobs is not None or (listing.partitions and group not in judged)):
            candidates.append(_reported(group, total))
        if candidates:
            finding, seconds = max(candidates, key=lambda candidate: candidate[0].is_problem)
            minutes, is_queue = seconds // 60, total.jobs is not None  # whole minutes keep the order stable
            rank = group_priority(has_members=listing.members > 0, is_queue=is_queue, lag=minutes, idle=minutes)
            ranked.append((rank, group, finding))
    return (finding for *_, finding in sorted(ranked))


def _reported(group: bytes, total: LagTotal) -> tuple[Finding, float]:
    """Return the finding for a group that its leaders call late, and the seconds that it is behind."""
    if total.jobs is not None:
        subject, seconds = group_subject(group, is_queue=True), total.wait_seconds
        observation = f"a job has waited {short_seconds(seconds)} for a worker"
        return Finding(codes.CONSUMER_LAG, subject, observation, "start more workers"), seconds
    observation = f"more than {GROUP_LATE_SECONDS // 60} minutes behind"
    if is_lagging(total.age.known):
        observation += f" ({short_seconds(total.age.known)})"
    advice = "check members and partitions with flyq admin groups describe"
    return _late_group(group, total.age.known, observation, advice), total.age.known


def _measured(facts: Facts, listing: GroupListing, late: Sequence[_Late]) -> tuple[Finding, float]:
    """Like `_reported`, with the worst partition that the collector has found."""
    late = [it for it in late if is_lagging(it.position.seconds or 0)] or late
    position, seconds = max(late, key=lambda it: it.seconds)
    observation = f"{short_seconds(seconds)} behind in {position.topic}-{position.partition} ({position.lag:,} records)"
    advice = _advice(facts, [it.position for it in late], has_members=listing.members > 0)
    return _late_group(listing.group, position.seconds or 0, observation, advice), seconds


def _late_group(group: bytes, age_seconds: float, observation: str, advice: str) -> Finding:
    """A wait that the record's timestamp does not show is only information: consumers may wait for that time."""
    if is_lagging(age_seconds):
        return Finding(codes.CONSUMER_LAG, group_subject(group), observation, advice)
    observation += ", at a record that is dated after its arrival"
    advice = "unless the consumers wait for their records' timestamps, check them and the producers' clocks"
    return Finding(codes.CONSUMER_LAG, group_subject(group), observation, advice, INFO)


def _late_partitions(facts: Facts) -> dict[bytes, list[_Late]]:
    committing = {listing.group for listing in facts.groups if listing.partitions}
    waits = {(it.group, it.topic, it.partition): it.wait_seconds for it in facts.group_partitions}
    paused = {(it.group, it.topic, it.partition) for it in facts.group_partitions if it.notice == PAUSED}
    found: dict[bytes, list[_Late]] = {}
    for position in facts.lagging:
        if (position.group, position.topic, position.partition) in paused:
            continue
        if position.committed < 0 and position.group not in committing:
            continue  # see `unread_records.without_commit`
        if position.jobs is not None or position.seconds is None:
            continue
        seconds = max(position.seconds, waits.get((position.group, position.topic, position.partition), 0))
        if facts.reported_lags[position.group].is_late_in(position.topic, seconds):
            found.setdefault(position.group, []).append(_Late(position, seconds))
    return found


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


def unmeasured(facts: Facts) -> Iterator[Finding]:
    """Report the groups that `lag` could not check. That is a problem only if one of them has members."""
    unmeasured = set(facts.unmeasured_groups)
    running = [listing.group for listing in facts.groups if listing.members and listing.group in unmeasured]
    if unmeasured:
        names = [*map(group_text, running), *map(group_text, sorted(unmeasured.difference(running)))]
        subject = f"{len(names)} group{'s' if len(names) > 1 else ''}"
        observation = f"lag was not checked, because there are too many groups or offsets: {abbreviate(names)}"
        advice = "see flyq admin groups describe, and delete unused groups"
        yield Finding(codes.CONSUMER_LAG, subject, observation, advice, WARNING if running else INFO)


def coordinators(facts: Facts) -> Iterator[Finding]:
    """Check that each group has a live coordinator."""
    if facts.cluster is None or "groups" in facts.failed_checks:
        return
    live = {broker.broker_id for broker in facts.cluster.brokers if not broker.fenced}
    without_coordinator = [group_text(group.group) for group in facts.groups if group.coordinator not in live]
    if without_coordinator:
        advice = "a coordinator should be elected within seconds; if not, check the raft and broker findings"
        yield Finding(
            codes.COORDINATOR,
            f"{len(without_coordinator)} groups",
            f"{abbreviate(without_coordinator)}: no coordinator",
            advice,
        )
    elif facts.groups:
        yield passed(codes.COORDINATOR, "groups", f"{len(facts.groups)} have a coordinator")


def pauses(facts: Facts) -> Iterator[Finding]:
    """Report the paused groups, as information. `unread_records` warns if retention approaches their backlog."""
    for listing in facts.groups:
        if listing.pause is not None:
            observation = listing.pause_text + ("; it is still pausing" if listing.pause == "pausing" else "")
            advice = "when that is resolved, run flyq admin groups resume"
            yield Finding(codes.GROUP_PAUSED, group_subject(listing.group, is_queue=listing.share), observation, advice)


def waiting_clients(facts: Facts) -> Iterator[Finding]:
    """Report the groups whose change of protocol has begun but not ended."""
    for group, clients in facts.waiting_clients:
        advice = "finish the deploy by stopping the old members, or stop the waiting clients"
        yield Finding(codes.GROUP_WAITING, group_subject(group), waiting_text(clients), advice)


def waiting_text(waiting: WaitingClients) -> str:
    subject = "1 client is" if waiting.count == 1 else f"{waiting.count} clients are"
    names = ", ".join(f"{client_id!r} at {host}" for client_id, host in waiting.clients)
    more = f" and {unlisted} more" if (unlisted := waiting.count - len(waiting.clients)) else ""
    return f"{subject} waiting until the members that use the other protocol have left: {names}{more}"
