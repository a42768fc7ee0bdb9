"""The checks for whether the cluster survives the loss of a rack or host."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.health.checks.broker_loss import layout_of
from flyq.health.codes import INFO, RACK_PLACEMENT, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, passed
from flyq.health.hosts import RACK_PER_HOST, hosts_as_racks, registered_hosts
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.survival import USUAL_REPLICATION_FACTOR, Layout

_PREPOSITIONS = {"rack": "in", "host": "on"}
_REBALANCE = "run flyq admin cluster rebalance"
_SET_RACK = f"set broker.rack (rackNodeLabel in the Helm chart), then {_REBALANCE}"


def placement(facts: Facts) -> Iterator[Finding]:
    """Report brokers without a rack, and racks or hosts whose loss would stop the quorum or a partition's writes."""
    brokers = facts.cluster.brokers if facts.cluster is not None else []
    racks = {broker.broker_id: broker.rack for broker in brokers if broker.rack}
    if not racks and len(brokers) > USUAL_REPLICATION_FACTOR:
        observation = "no broker has a rack, so all replicas of a partition may be in one zone"
        yield Finding(RACK_PLACEMENT, "racks", observation, _SET_RACK, INFO)
    elif racks and (missing := [str(broker.broker_id) for broker in brokers if not broker.rack]):
        observation = "no rack is set, unlike on the other brokers"
        yield Finding(RACK_PLACEMENT, f"broker {abbreviate(missing)}", observation, _SET_RACK)
    if (count := len(set(racks.values()))) > 1:
        found = list(_losses(WARNING, "rack", layout_of(facts), racks, _advice("rack", racks, _REBALANCE)))
        yield from found
        if not found and len(racks) == len(brokers) and facts.has_all_topics:
            yield passed(RACK_PLACEMENT, "racks", f"voters and replicas are spread over {count} racks")
    hosts = registered_hosts(brokers)
    if shared := hosts_as_racks(racks, hosts):
        advice = _advice("host", hosts, f"{RACK_PER_HOST}, and {_REBALANCE}")
        yield from _losses(INFO, "host", layout_of(facts), shared, advice)


def _advice(kind: str, groups: Mapping[int, str], steps: str) -> str:
    if len(set(groups.values())) >= USUAL_REPLICATION_FACTOR:
        return steps
    return f"add a broker {_PREPOSITIONS[kind]} a third {kind}, then {steps}"


def _losses(severity: str, kind: str, layout: Layout, groups: Mapping[int, str], advice: str) -> Iterator[Finding]:
    """`groups` has each broker's rack or host, according to `kind`."""
    for name, impact in layout.when_healthy().critical_racks(groups).items():
        subject, brokers = f"{kind} {name}", {broker for broker in groups if groups[broker] == name}
        if impact.loses_quorum:
            share = f"{len(layout.voters & brokers)} of the {len(layout.voters)} voters"
            observation = f"holds {share}: losing it would stop the whole cluster"
            fix = f"choose voters {_PREPOSITIONS[kind]} three {kind}s with flyq admin raft voters set"
            yield Finding(RACK_PLACEMENT, subject, observation, fix, severity)
        if names := [partition.name for partition in impact.partitions]:
            observation = f"losing it would stop acks=all writes to {abbreviate(names)}"
            yield Finding(RACK_PLACEMENT, subject, observation, advice, severity)
