"""Describe the weaknesses of the placement that a command would leave. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from flyq.model.ids import TopicPartition
from flyq.model.racks import Racks, brokers_by_rack
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.survival import Impact, Layout
from flyq.model.units import number_list


def loss_warnings(before: Layout, after: Layout, racks: Racks, racks_after: Racks) -> Iterator[str]:
    """Name the brokers whose loss a change makes harmful, and all racks whose loss its result does not survive."""
    yield from _broker_warnings(before, after, sorted(racks))
    if max(len(brokers_by_rack(racks)), len(brokers_by_rack(racks_after))) > 1:
        yield from group_warnings("rack", before, after, racks, racks_after)


def group_warnings(kind: str, before: Layout, after: Layout, groups: Racks, groups_after: Racks) -> Iterator[str]:
    """Name the racks or hosts, according to `kind`, whose loss the result of a change does not survive."""
    known = before.critical_racks(groups)
    for name, impact in after.critical_racks(groups_after).items():
        verdict = "still does not survive" if name in known else "no longer survives"
        yield f"the result {verdict} the loss of {kind} {name}, {_effect(impact)}; see docs/runbook.md#rack-placement"


def _broker_warnings(before: Layout, after: Layout, brokers: Sequence[int]) -> Iterator[str]:
    """What already depended on one broker is left out, even if it now depends on another."""
    known = [before.impact_of_losing({broker}) for broker in brokers]
    fragile = {partition.name for impact in known for partition in impact.partitions}
    fragile_quorum = any(impact.loses_quorum for impact in known)
    after = after._replace(partitions=[partition for partition in after.partitions if partition.name not in fragile])
    by_effect = defaultdict(list)
    for broker in brokers:
        impact = after.impact_of_losing({broker})
        impact = impact._replace(loses_quorum=impact.loses_quorum and not fragile_quorum)
        if impact.loses_quorum or impact.partitions:
            by_effect[_effect(impact)].append(str(broker))
    for effect, ids in by_effect.items():
        yield f"the result no longer survives the loss of broker {' or '.join(ids)}, {effect}"


def _effect(impact: Impact) -> str:
    stopped = ["the metadata quorum"] if impact.loses_quorum else []
    for what, partitions in ("reads and writes of", impact.offline), ("acks=all writes to", impact.unwritable):
        if partitions:
            stopped.append(f"{what} {abbreviate([partition.name for partition in partitions])}")
    return f"which would stop {' and '.join(stopped)}"


def leader_warnings(
    replicas: Mapping[TopicPartition, Sequence[int]], brokers: Collection[int], unavailable: Collection[int]
) -> Iterator[str]:
    """Name the topics whose preferred leaders a rebalance leaves uneven over `brokers`, and the reason."""
    leads: dict[str, Counter[int]] = defaultdict(Counter)
    for tp, (leader, *_) in replicas.items():
        leads[tp.topic][leader] += 1
    uneven = [topic for topic, led in leads.items() if max(led.values()) - min(led[broker] for broker in brokers) > 1]
    if uneven:
        reason = "a disk has too little room"
        if unavailable:
            reason = f"broker {number_list(sorted(unavailable))} is down or draining"
        yield f"the leaders of {abbreviate(sorted(uneven))} stay uneven, because {reason}"
