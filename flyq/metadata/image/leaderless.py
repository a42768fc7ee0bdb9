"""Explain why a partition has no leader, for errors, health reports and metadata responses."""

from __future__ import annotations

from collections.abc import Collection

from flyq.metadata.image.image import MetadataImage, PartitionState


def why_leaderless(image: MetadataImage, state: PartitionState) -> str:
    """Return a message that names the unavailable replicas that could be elected (M0).

    These are the in-sync replicas (`isr`) and the eligible leader replicas (`elr`). If there are none, the message
    suggests unclean recovery (M5).
    """
    electable = [broker for broker in state.replicas if broker in state.isr or broker in state.elr]
    prefix = "it has no leader and cannot be read or written: "
    if electable:
        states = " and ".join(describe_broker(image, broker) for broker in electable)
        subject = "it" if len(electable) == 1 else "one of them"
        return f"{prefix}{states}; when {subject} returns, a leader is elected and no acknowledged record is lost"
    live = unfenced(image, state.replicas)
    unavailable = [broker for broker in state.replicas if broker not in live]
    parts = ["no replica is known to hold every acknowledged record"]
    if unavailable:
        parts.append(" and ".join(describe_broker(image, broker) for broker in unavailable))
    if live:
        verb = "has" if len(live) == 1 else "have"
        parts.append(
            f"to continue with the records that {_format_brokers(live)} still {verb} and lose the rest, run "
            "`flyq admin partitions recover`"
        )
    return prefix + "; ".join(parts)


def unfenced(image: MetadataImage, brokers: Collection[int]) -> list[int]:
    """Return those of `brokers` that are registered and unfenced."""
    return [broker for broker in brokers if broker in image.brokers and broker not in image.fenced]


def describe_broker(image: MetadataImage, broker: int) -> str:
    """Describe a broker's state for use in a message."""
    if broker not in image.brokers:
        return f"broker {broker} is not registered"
    return f"broker {broker} is fenced (no heartbeat)" if broker in image.fenced else f"broker {broker} is live"


def _format_brokers(ids: Collection[int]) -> str:
    return ("broker " if len(ids) == 1 else "brokers ") + ", ".join(map(str, sorted(ids)))
