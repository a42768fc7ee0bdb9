"""Liveness, readiness and health checks, with reasons.

Alive: no fatal error has occurred (S3). Ready: started, not stopping, not fenced, and a controller is known. Healthy:
ready, with no problem such as an offline partition or a nearly full disk.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from flyq.model import reasons
from flyq.model.disk_health import disk_reasons
from flyq.model.ids import PartitionId
from flyq.model.units import format_size

_SHOWN = 20
_SHOWN_PATHS = 3
LOW_DISK = 0.05


class HealthFacts(msgspec.Struct, frozen=True):
    """What is judged. `started` and `stopping` are the broker's state; `failure` the reason for which it ends;
    `leader` the broker that leads the metadata; `offline` partitions with reasons; `damaged` served ones in which some
    records cannot be read; `apart` why it cannot serve as a part of its cluster; disk bytes of the data folder;
    `warnings` what somebody has chosen and others should know; `brokers` those that this one counts as live."""

    started: bool = False
    stopping: bool = False
    failure: str = ""
    leader: int | None = None
    offline: Mapping[PartitionId, str] = {}
    damaged: Sequence[str] = ()
    apart: Sequence[str] = ()
    disk_free: int | None = None
    disk_total: int | None = None
    warnings: Sequence[str] = ()
    brokers: Sequence[int] = ()
    producer_limits: Sequence[str] = ()
    """Partitions whose producer limit can fail a send, each with the reason."""
    quarantined: Sequence[str] = ()
    """Partition directories that the metadata does not account for."""
    removal_errors: Sequence[str] = ()
    """Why directories of deleted partitions are still on disk."""
    differing_brokers: Mapping[int, int] = {}
    """By broker, the index at which its metadata differed from this broker's."""
    disk_full: bool = False
    disk_stalled: bool = False


def warnings(*, reachable: bool, exposed: bool, peers_exposed: bool, enforced: bool) -> list[str]:
    """What every health page says of who gets in. `enforced`: the cluster asks who everybody is."""
    found = []
    if exposed:
        found.append("remote clients connect in plain text (listen.insecure)")
    if peers_exposed:
        found.append("anyone who can reach the peer ports can impersonate a broker (peer.insecure)")
    if reachable and not enforced:
        found.append("remote clients have full access: ACLs are not enforced")
    return found


FactsSource = Callable[[], HealthFacts]


class Reason(NamedTuple):
    """Why: a code of `model.reasons`, and a sentence."""

    code: str
    text: str


def not_alive(facts: HealthFacts) -> list[Reason]:
    """Reasons to restart the process; empty = alive."""
    return [Reason(reasons.BROKER_FAILED, f"the broker is stopping: {facts.failure}")] if facts.failure else []


def not_ready(facts: HealthFacts) -> list[Reason]:
    """Reasons to send no requests; empty = ready."""
    found = not_alive(facts)
    if facts.stopping:
        return [*found, Reason(reasons.BROKER_STOPPING, "the broker is shutting down")]
    if not facts.started:
        more = "" if facts.apart else ": its logs are being recovered"
        found.append(Reason(reasons.BROKER_STARTING, f"the broker is starting{more}"))
    elif facts.leader is None:
        found.append(Reason(reasons.NO_CONTROLLER, "no controller is elected"))
    return [*found, *(Reason(reasons.BROKER_APART, reason) for reason in facts.apart)]


def not_healthy(facts: HealthFacts) -> list[Reason]:
    """Reasons to look at it; empty = healthy."""
    found = not_ready(facts)
    for broker, index in facts.differing_brokers.items():
        found.append(Reason(reasons.METADATA_DIFFERS, f"broker {broker} has different metadata at index {index}"))
    for partition_id, reason in sorted(facts.offline.items())[:_SHOWN]:
        found.append(Reason(reasons.OFFLINE, f"partition {partition_id} is offline: {reason}"))
    if len(facts.offline) > _SHOWN:
        found.append(Reason(reasons.OFFLINE, f"{len(facts.offline) - _SHOWN} more partitions are offline"))
    found += [Reason(reasons.DAMAGED_DATA, f"damaged data in {reason}") for reason in facts.damaged[:_SHOWN]]
    if paths := facts.quarantined:
        shown = ", ".join(paths[:_SHOWN_PATHS])
        more = f" and {len(paths) - _SHOWN_PATHS} more" if len(paths) > _SHOWN_PATHS else ""
        found.append(Reason(reasons.QUARANTINED, f"data that does not match the metadata is kept in {shown}{more}"))
    for error in facts.removal_errors[:_SHOWN]:
        found.append(Reason(reasons.REMOVAL_FAILED, f"cannot remove the data of a deleted or moved partition: {error}"))
    found += [Reason(reasons.PRODUCER_LIMIT, reason) for reason in facts.producer_limits[:_SHOWN]]
    if facts.disk_free is not None and facts.disk_total and facts.disk_free < LOW_DISK * facts.disk_total:
        free, total = format_size(facts.disk_free), format_size(facts.disk_total)
        state = "full, so the broker refuses records" if facts.disk_full else "nearly full"
        found.append(Reason(reasons.DISK_FULL, f"the disk is {state}: {free} of {total} are free"))
    return [*found, *map(Reason._make, disk_reasons(facts, dict(found)))]
