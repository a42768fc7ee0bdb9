"""The size of a cluster's history, and the names in it."""

from __future__ import annotations

from typing import NamedTuple

from flyq.model import limits

PARTITIONS_PER_TOPIC = 5
SPREAD = 10
"""The partitions of `PRODUCERS_TOPIC` and of `ABORTED_TOPIC`, at every scale."""
PRODUCERS_TOPIC = "short-lived-producers"
ABORTED_TOPIC = "aborted"
LONG_TOPIC = "long-log"
QUEUE = "group-queue"
LIVE_GROUP = "group-live"
OPERATOR = "operator"
"""An ordinary user with three ACLs on each topic. It sends every read that does not need a superuser."""
OPERATOR_PASSWORD = "only-for-this-benchmark"


class Sizes(NamedTuple):
    """The defaults are scale 1. `partitions` and `segments` count only the numbered topics, and each replica once."""

    partitions: int = 5_000
    segments: int = 20_000
    users: int = 1_000
    acls: int = 10_000
    groups: int = 10_000
    producers: int = 100_000
    transactional_ids: int = 20_000
    aborted_transactions: int = 50_000
    batches: int = 2_000_000
    deleted_topics: int = 2_000

    @property
    def topics(self) -> list[str]:
        return [f"topic-{number}" for number in range(self.partitions // PARTITIONS_PER_TOPIC)]


LIMITS = {
    "acls": limits.MAX_ACLS,
    "producers": SPREAD * limits.MAX_PRODUCERS_PER_PARTITION,
    "transactional_ids": limits.MAX_TRANSACTIONAL_IDS,
}
MAX_SCALE = 3.0
"""Above this, the ACLs of the operator alone would exceed their limit."""
_SMALLEST = Sizes(15, 60, 4, 40, 30, 10, 10, 20, 100, 1)
"""Enough for every broker to lead and coordinate some of each."""


def sizes_at(scale: float) -> Sizes:
    """Scale the sizes. One that would exceed a limit of FlyQ becomes that limit."""
    scaled = Sizes(*(max(round(full * scale), least) for full, least in zip(Sizes(), _SMALLEST, strict=True)))
    topics = len(scaled.topics)
    return scaled._replace(
        partitions=topics * PARTITIONS_PER_TOPIC,
        segments=topics * PARTITIONS_PER_TOPIC * (Sizes().segments // Sizes().partitions),
        **{name: min(getattr(scaled, name), limit) for name, limit in LIMITS.items()},
    )


def group_name(number: int) -> str:
    return f"group-{number}"


def transactional_id(number: int) -> str:
    return f"transaction-{number}"
