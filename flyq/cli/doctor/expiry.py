"""The `flyq doctor` check for records that are already older than `retention.ms` when they arrive. It does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import WARNING, Finding
from flyq.model import reasons as codes

RECENT_MS = 3_600_000
"""The warning ends when a topic has received no expired record for this long."""


def expired_on_arrival(facts: Facts) -> Iterator[Finding]:
    """Report the topics that recently received records older than their `retention.ms`."""
    records: Counter[str] = Counter()
    # `about` holds the diagnostics that a broker reported, or None if the request failed.
    for about in (broker.about for broker in facts.brokers.values() if broker.about is not None):
        for info in about.expired:  # `last_ms` is when the latest expired batch arrived
            if abs(about.wall_ms - info.last_ms) < RECENT_MS:  # the clock may have been set back
                records[info.topic] += info.records
    for topic, count in sorted(records.items()):
        observation = (
            f"{count} record(s) arrived with timestamps older than retention.ms, so retention deletes them early"
        )
        advice = "send timestamps in milliseconds, not seconds; for old data, raise the topic's retention.ms"
        yield Finding(WARNING, codes.EXPIRED_ON_ARRIVAL, f"topic {topic}", observation, advice)
