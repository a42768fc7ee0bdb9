"""What the health report says about slow and demoted brokers (B13, M21)."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.health import codes
from flyq.model.messages.cluster import BrokerDescription, PartitionDescription
from flyq.model.slow_broker import AUTOMATIC, LAG_SECONDS, OPERATOR, suspension_text
from flyq.model.units import counted, short_seconds


def slow_broker_notices(
    broker: BrokerDescription, brokers: Iterable[BrokerDescription], partitions: Iterable[PartitionDescription] = ()
) -> list[tuple[str, str]]:
    """Return the code and text of each notice about one of the cluster's `brokers`.

    `partitions` are the unhealthy partitions, as their leaders describe them.
    """
    command, notices = f"flyq admin brokers demote {broker.broker_id}", []
    if broker.slow:
        resource = "CPU" if broker.slow == "cpu" else broker.slow
        parts = [f"the broker is much slower than the others, probably because of its {resource}"]
        also_slow = [other for other in brokers if other.slow and other.broker_id != broker.broker_id]
        parts += [f"broker {other.broker_id}{_shared_place(broker, other)} is slow too" for other in also_slow]
        if broker.demoted == AUTOMATIC:
            parts.append("it is demoted until it recovers")
        elif not broker.demoted:
            setting = "" if also_slow or broker.suspension else " or the setting broker.auto_demote"
            parts.append(f"writes wait for it until `{command}`{setting} demotes it")
            parts += [suspension_text(broker)] if broker.suspension else []
        notices.append((codes.SLOW_BROKER, "; ".join(parts)))
    if broker.demoted == OPERATOR:
        notices.append((codes.BROKER_DEMOTED, f"an operator has demoted the broker; `{command} --cancel` returns it"))
    if broker.demoted and notices and (backlog := _backlog_text(broker, partitions)):
        code, text = notices.pop()  # the notice that states the demotion
        notices.append((code, f"{text}. {backlog}"))
    return notices


def _backlog_text(broker: BrokerDescription, partitions: Iterable[PartitionDescription]) -> str:
    """Describe how far a demoted broker is behind, and what a second failure would cost (I26). Empty if it keeps up."""
    behind = [
        (partition, follower)
        for partition in partitions
        for follower in partition.followers
        if follower.broker_id == broker.broker_id and not (follower.in_sync or follower.fenced)
        if follower.lag_records > 0 and follower.caught_up_ms > LAG_SECONDS * 1000
    ]
    if not behind:
        return ""
    records = counted(sum(follower.lag_records for _, follower in behind), "record")
    longest = short_seconds(max(follower.caught_up_ms for _, follower in behind) / 1000)
    text = f"It is {records} behind in {counted(len(behind), 'partition')}, and has not caught up for {longest}"
    at_risk = sum(len(partition.isr) == partition.min_insync for partition, _ in behind)
    if not at_risk:
        return text
    setting = ", and broker.auto_demote = false prevents the next demotion" if broker.demoted == AUTOMATIC else ""
    return (
        f"{text}. If another broker fails, {counted(at_risk, 'partition')} can refuse writes with acks=all until this "
        "backlog is copied or that broker returns. Move its replicas, or reduce the writes until it has caught up. "
        f"After that, `flyq admin brokers demote {broker.broker_id} --cancel` slows producers to its speed{setting}; "
        "see docs/operations/slow-broker.md#when-it-falls-behind"
    )


def _shared_place(broker: BrokerDescription, other: BrokerDescription) -> str:
    own, others = broker.endpoints.get("peer"), other.endpoints.get("peer")
    host = f" on the same host ({own.host})" if own and others and own.host == others.host else ""
    return host + (f" in the same rack ({broker.rack})" if broker.rack and broker.rack == other.rack else "")
