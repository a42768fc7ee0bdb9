"""The checks for expiry: of its own credential, and of records when they arrive."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from flyq.health import codes
from flyq.health.checks.brokers import CERTIFICATE_WARNING_DAYS, DAY_MS
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding
from flyq.model.inputs.times import format_time_ms

RECENT_MS = 3_600_000
"""The warning ends when a topic has received no expired record for this long."""

_RENEWAL = {
    "client certificate": "run flyq admin certificates renew (docs/operations/certificates.md)",
    "token": "create a new token with flyq admin tokens create",
    "password": "it is the previous password of a rotation; use the new one",
}


def own_credential(facts: Facts) -> Iterator[Finding]:
    """Report that the credential with which this command logs in expires soon. A previous password always does.

    That is a problem in the last third of the credential's life, or if its start is unknown.
    """
    for kind, expires_ms in facts.credential_expiries.items():
        if expires_ms <= facts.now_ms:
            severity, observation = ERROR, f"its {kind} expired at {format_time_ms(expires_ms)}"
        elif kind == "password" or expires_ms - facts.now_ms < CERTIFICATE_WARNING_DAYS * DAY_MS:
            start_ms = facts.credential_starts.get(kind)
            is_early = start_ms and expires_ms - facts.now_ms > (expires_ms - start_ms) / 3
            severity, observation = INFO if is_early else WARNING, f"its {kind} expires at {format_time_ms(expires_ms)}"
        else:
            continue
        yield Finding(codes.CREDENTIAL_EXPIRING, "this client", observation, _RENEWAL[kind], severity)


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
        yield Finding(codes.EXPIRED_ON_ARRIVAL, f"topic {topic}", observation, advice)
