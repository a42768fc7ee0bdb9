"""Checks of the brokers' and the topics' settings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from flyq.health import codes
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, passed
from flyq.health.setting_differences import oauth_differences, setting_differences
from flyq.model.messages.core import TopicDescription
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.survival import USUAL_REPLICATION_FACTOR

_OAUTH_ADVICE = "give all brokers the same [oauth] sections, and restart those that change"


def differences(facts: Facts) -> Iterator[Finding]:
    """Report the settings that should be equal on the brokers, but differ or are set on none."""
    for found in setting_differences(facts.broker_descriptions()):
        yield Finding(codes.SETTINGS_DIFFER, found.subject, found.observation, found.advice)


def oauth_sections(facts: Facts) -> Iterator[Finding]:
    """Compare the `[oauth]` sections of the brokers that have responded, by issuer."""
    brokers = facts.broker_descriptions()
    for issuer, problems in oauth_differences(brokers).items():
        subject = f"OAuth issuer {issuer}"
        for problem in problems:
            yield Finding(codes.OAUTH_DIFFERS, subject, problem, _OAUTH_ADVICE)
        if not problems:
            observation = f"the same settings on broker {abbreviate(list(map(str, brokers)))}"
            yield passed(codes.OAUTH_DIFFERS, subject, observation)


def configurations(facts: Facts) -> Iterator[Finding]:
    """Report topic settings that put acknowledged records at risk."""
    multi_broker = facts.cluster is not None and len(facts.cluster.brokers) > 1
    topics = [topic for topic in facts.topics if not topic.error and topic.partitions and not topic.internal]
    unreplicated = [t.name for t in topics if multi_broker and _replicas(t) == 1]
    min_isr_one = [t.name for t in topics if _replicas(t) >= 3 and _value(t, "min.insync.replicas") == "1"]
    unflushed = [t.name for t in topics if _replicas(t) <= 2 and _value(t, "flush.policy") == "os"]
    unflushed_replicated = [t.name for t in topics if _replicas(t) >= 3 and _value(t, "flush.policy") == "os"]
    advice = f"run flyq admin topics alter TOPIC --replication-factor {USUAL_REPLICATION_FACTOR}"
    if facts.cluster is not None and len(facts.cluster.brokers) < USUAL_REPLICATION_FACTOR:
        advice = f"add a third broker, then {advice}"  # with two replicas, acks=all would need both brokers
    yield from _risk(WARNING, unreplicated, "replication factor 1: a disk failure loses all records", advice)
    advice = "run flyq admin configs alter TOPIC -c min.insync.replicas=2"
    yield from _risk(
        WARNING, min_isr_one, "min.insync.replicas=1: acks=all may be satisfied by a single replica", advice
    )
    observation = "flush.policy=os with few replicas: a power failure loses acknowledged records"
    yield from _risk(WARNING, unflushed, observation, "set flush.policy=group")
    observation = "flush.policy=os: a power failure on all brokers at once loses acknowledged records"
    yield from _risk(INFO, unflushed_replicated, observation, "set flush.policy=group, unless this risk is acceptable")


def _risk(severity: str, names: list[str], observation: str, advice: str) -> Iterable[Finding]:
    return [Finding(codes.RISKY_CONFIG, f"topic {abbreviate(names)}", observation, advice, severity)] if names else []


def _replicas(topic: TopicDescription) -> int:
    return min(len(partition.replicas) for partition in topic.partitions)


def _value(topic: TopicDescription, key: str) -> str:
    found = topic.configs.get(key)
    return found.value if found is not None else ""
