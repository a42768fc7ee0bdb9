"""The doctor's checks of the brokers' OAuth settings, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import OK, WARNING, Finding
from flyq.health.setting_differences import oauth_differences
from flyq.model.reports.limits import abbreviate

_ADVICE = "give all brokers the same [oauth] sections, and restart those that change"


def sections(facts: Facts) -> Iterator[Finding]:
    """Compare the `[oauth]` sections of the brokers that have responded, by issuer."""
    brokers = facts.broker_descriptions()
    for issuer, problems in oauth_differences(brokers).items():
        subject = f"OAuth issuer {issuer}"
        for problem in problems:
            yield Finding(WARNING, codes.OAUTH_DIFFERS, subject, problem, _ADVICE)
        if not problems:
            observation = f"the same settings on broker {abbreviate(list(map(str, brokers)))}"
            yield Finding(OK, codes.OAUTH_DIFFERS, subject, observation)
