"""The rates that Kafka's replication throttles set for replicas outside the ISR (A8)."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.ids import PartitionId
from flyq.model.settings import broker_config as keys


class Rates(NamedTuple):
    """How many bytes per second of throttled data the leader may send and a follower may receive. None is unlimited."""

    leader: int | None
    follower: int | None


def replica_rates(image: MetadataImage, state: PartitionState, follower: int) -> Rates:
    """Return the rate limits of the partition's replica on `follower`. A rate is None if it is unlimited."""
    configs = image.topics_by_id[state.topic_id].configs

    def rate(broker: int | None, rate_key: str, replicas_key: str) -> int | None:
        if broker is None or not keys.includes_replica(configs.get(replicas_key, ""), state.partition, broker):
            return None
        overrides, defaults = (image.broker_configs.get(key, {}) for key in (broker, keys.ALL_BROKERS))
        value = int(overrides.get(rate_key, defaults.get(rate_key, keys.UNLIMITED)))
        return None if value == keys.UNLIMITED else value

    return Rates(
        rate(state.leader, keys.LEADER_RATE, keys.LEADER_REPLICAS),
        rate(follower, keys.FOLLOWER_RATE, keys.FOLLOWER_REPLICAS),
    )


def throttled_replicas(image: MetadataImage, leader: int) -> dict[tuple[PartitionId, int], Rates]:
    """Return the rate limits of the throttled replicas that `leader` sends to, by (partition, follower).

    A follower's rate is divided equally among all leaders that send throttled data to it.
    """
    throttled: dict[tuple[PartitionId, int], Rates] = {}
    senders: defaultdict[int, set[int | None]] = defaultdict(set)
    for topic in image.topics_by_id.values() if image.broker_configs else ():
        if not (topic.configs.get(keys.LEADER_REPLICAS) or topic.configs.get(keys.FOLLOWER_REPLICAS)):
            continue
        for state in topic.partitions:
            if state.leader is None or len(state.isr) == len(state.replicas):
                continue
            for follower in set(state.replicas).difference(state.isr):
                rates = replica_rates(image, state, follower)
                if rates.follower is not None:
                    senders[follower].add(state.leader)
                if state.leader == leader and rates != (None, None):
                    throttled[state.id, follower] = rates
    return {
        key: Rates(rates.leader, rates.follower and max(1, rates.follower // len(senders[key[1]])))
        for key, rates in throttled.items()
    }
