"""The doctor's checks of the brokers' OAuth settings, without I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import INFO, OK, WARNING, Finding
from flyq.model import reasons as codes
from flyq.model.messages.broker import OAuthInfo
from flyq.model.reports.limits import MAX_LISTED_USERS, abbreviate

_ADVICE = "give all brokers the same [oauth] sections, and restart those that change"


def sections(facts: Facts) -> Iterator[Finding]:
    """Compare the `[oauth]` sections of the brokers that have responded, by issuer."""
    by_broker = {
        str(broker_id): {section.issuer: section for section in broker.about.oauth}
        for broker_id, broker in sorted(facts.brokers.items())
        if broker.about is not None
    }
    for issuer in sorted({issuer for found in by_broker.values() for issuer in found}):
        subject = f"OAuth issuer {issuer}"
        present = {broker: found[issuer] for broker, found in by_broker.items() if issuer in found}
        problems = list(_differences(present))
        if missing := [broker for broker in by_broker if broker not in present]:
            problems.insert(0, f"broker {abbreviate(missing)} has no section for it, and refuses its tokens")
        for problem in problems:
            yield Finding(WARNING, codes.OAUTH_DIFFERS, subject, problem, _ADVICE)
        if not problems:
            yield Finding(OK, codes.OAUTH_DIFFERS, subject, f"the same settings on broker {abbreviate(list(present))}")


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


def _differences(sections: Mapping[str, OAuthInfo]) -> Iterator[str]:
    """Describe each setting that differs. One that a broker's version does not report is not compared."""
    brokers_by_value: dict[str, dict[str, list[str]]] = {}
    for broker, section in sections.items():
        for setting, digest in section.digests.items():
            brokers_by_value.setdefault(setting, {}).setdefault(digest, []).append(broker)
    for setting, groups in brokers_by_value.items():
        if len(groups) > 1:
            yield f"{setting} differs between {' and '.join(f'broker {abbreviate(ids)}' for ids in groups.values())}"
