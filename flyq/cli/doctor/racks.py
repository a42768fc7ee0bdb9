"""The checks of `flyq doctor` for whether the cluster survives the loss of a rack. They do no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import INFO, OK, WARNING, Finding
from flyq.model.messages.cluster import BrokerDescription
from flyq.model.messages.core import TopicDescription
from flyq.model.reasons import RACK_PLACEMENT
from flyq.model.report_limits import abbreviate

_USUAL_REPLICATION_FACTOR = 3
_SET_RACK = "set broker.rack (rackNodeLabel in the Helm chart), then run flyq admin cluster rebalance"


def placement(facts: Facts) -> Iterator[Finding]:
    """Report brokers without a rack, and racks whose loss would stop the quorum or the writes to a partition."""
    brokers = facts.cluster.brokers if facts.cluster is not None else []
    racks = {broker.broker_id: broker.rack for broker in brokers if broker.rack}
    if not racks and len(brokers) > _USUAL_REPLICATION_FACTOR:
        observation = "no broker has a rack, so all replicas of a partition may be in one zone"
        yield Finding(INFO, RACK_PLACEMENT, "racks", observation, _SET_RACK)
    elif racks and (missing := [str(broker.broker_id) for broker in brokers if not broker.rack]):
        observation = "no rack is set, unlike on the other brokers"
        yield Finding(WARNING, RACK_PLACEMENT, f"broker {abbreviate(missing)}", observation, _SET_RACK)
    if (count := len(set(racks.values()))) > 1:
        found = [*_voters(brokers), *_partitions(facts.topics, racks)]
        yield from found
        if not found and len(racks) == len(brokers) and "topics" not in facts.failed_checks:
            yield Finding(OK, RACK_PLACEMENT, "racks", f"voters and replicas are spread over {count} racks")


def _voters(brokers: Sequence[BrokerDescription]) -> Iterator[Finding]:
    racks = [broker.rack for broker in brokers if broker.voter]
    for rack, count in Counter(filter(None, racks)).items():
        if count > len(racks) // 2:
            observation = f"holds {count} of the {len(racks)} voters: losing it would stop the whole cluster"
            yield Finding(WARNING, RACK_PLACEMENT, f"rack {rack}", observation, "spread the voters over three racks")


def _partitions(topics: Sequence[TopicDescription], racks: Mapping[int, str]) -> Iterator[Finding]:
    exposed: dict[str, list[str]] = {}
    for topic in topics:
        if topic.internal:
            continue
        setting = topic.configs.get("min.insync.replicas")
        for partition in topic.partitions:
            # A partition that needs all its replicas survives no failure, so only shared racks are reported.
            tolerated = max(1, len(partition.replicas) - (int(setting.value) if setting else 1))
            for rack, count in Counter(racks[broker] for broker in partition.replicas if broker in racks).items():
                if count > tolerated:
                    exposed.setdefault(rack, []).append(f"{topic.name}-{partition.partition}")
    advice = "run flyq admin cluster rebalance"
    if len(set(racks.values())) < _USUAL_REPLICATION_FACTOR:
        advice = f"add a broker in a third rack, then {advice}"
    for rack, names in sorted(exposed.items()):
        observation = f"losing it would stop acks=all writes to {abbreviate(names)}"
        yield Finding(WARNING, RACK_PLACEMENT, f"rack {rack}", observation, advice)
