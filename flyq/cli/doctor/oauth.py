"""The doctor's checks of the brokers' OAuth settings, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import INFO, OK, WARNING, Finding
from flyq.model import reasons as codes
from flyq.model.reports.limits import MAX_LISTED_USERS, abbreviate
from flyq.model.reports.setting_differences import oauth_differences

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


def administrators(facts: Facts) -> Iterator[Finding]:
    """Name the administrators as whom an account at a provider can log in, once for each issuer."""
    by_issuer: dict[str, set[str]] = {}
    for broker in facts.brokers.values():
        for section in broker.about.oauth if broker.about is not None else ():
            by_issuer.setdefault(section.issuer, set()).update(section.administrators)
    for issuer, names in sorted(by_issuer.items()):
        if names:
            observation = (
                "an account with a matching name logs in as these administrators of users or ACLs: "
                f"{abbreviate(sorted(names), MAX_LISTED_USERS)}"
            )
            advice = "set refuse_administrators = true in the issuer's [oauth] section"
            yield Finding(INFO, codes.OAUTH_ADMINISTRATORS, f"OAuth issuer {issuer}", observation, advice)
