"""The check for producers that hash a topic's keys differently."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.health import codes
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding
from flyq.model.reports.limits import abbreviate
from flyq.records.partitioner import DEFAULT_PARTITIONER, KAFKA_CRC32, KAFKA_FNV1A, KAFKA_FNV1A_REFERENCE, KAFKA_MURMUR2

_PRODUCERS = {
    KAFKA_MURMUR2: "Java's",
    KAFKA_CRC32: "librdkafka's",
    KAFKA_FNV1A: "Sarama's",
    KAFKA_FNV1A_REFERENCE: "Sarama's reference",
    DEFAULT_PARTITIONER: "FlyQ's default",
}
_IN_GO = {
    KAFKA_MURMUR2: ("NewMurmur2Partitioner", "Murmur2Balancer"),
    KAFKA_CRC32: ("NewConsistentCRCHashPartitioner", "CRC32Balancer"),
    KAFKA_FNV1A: ("NewHashPartitioner", "Hash"),
}
"""The names of each hash in Sarama and in kafka-go."""


def mixed_hashes(facts: Facts) -> Iterator[Finding]:
    """Report the topics in which different hashes have placed one key in several partitions."""
    for keys in sorted(facts.keys.split, key=lambda keys: keys.topic):
        hashes = " and ".join(f"{name} ({_PRODUCERS[name]})" for name in keys.hashes)
        observation = f"{keys.split} of {keys.sampled} recent keys are in several partitions, as hashed by {hashes}"
        # Kafka's clients ignore the topic's setting, so FlyQ's producers must follow them.
        wanted, *others = keys.hashes
        fixes = []
        if keys.partitioner != wanted:
            fixes.append(f"run flyq admin configs alter {keys.topic} -c partitioner={wanted}")
        if KAFKA_CRC32 in others:
            fixes.append("give librdkafka's producers partitioner=murmur2_random")
        if KAFKA_FNV1A in others or KAFKA_FNV1A_REFERENCE in others:
            sarama, kafka_go = _IN_GO[wanted]
            fixes.append(f"give Sarama's producers {sarama}, and kafka-go's {kafka_go}")
        advice = "; ".join(fixes) or f"the topic has partitioner={wanted} now; check that no producer overrides it"
        if keys.may_be_chance:
            advice = f"so few keys can match by chance; only if producers do use these hashes: {advice}"
        severity = WARNING if fixes and not keys.may_be_chance else INFO
        yield Finding(codes.MIXED_KEY_HASHES, f"topic {keys.topic}", observation, advice, severity)
    if unread := facts.keys.unread:
        observation = f"the keys of {abbreviate(list(unread))} were not checked: {next(iter(unread.values()))}"
        advice = "check that all producers of a topic hash keys in the same way"
        yield Finding(codes.MIXED_KEY_HASHES, "topics", observation, advice, INFO)
