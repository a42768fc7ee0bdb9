"""The findings of `flyq doctor` for brokers' `[oauth]` sections."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.broker.monitoring.describe_broker import oauth_info
from flyq.health.checks.settings import oauth_sections
from flyq.health.facts import BrokerFacts, Facts
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.security.authn.oauth import Provider
from flyq.security.authn.principal_rules import parse_claim_rule

RULES = (parse_claim_rule("groups=on-call -> ops"), parse_claim_rule("sub=*"))
PROVIDER = Provider("sso", "https://sso.test", ("a", "b"), RULES, 30_000, 300_000)


def findings(*brokers: list[Provider] | None) -> list[str]:
    """None stands for a broker that has not responded."""
    facts = Facts()
    for number, providers in enumerate(brokers, 1):
        about = DescribeBrokerResponse(number, "c", "v", oauth=[oauth_info(provider) for provider in providers or ()])
        facts.brokers[number] = BrokerFacts(None if providers is None else about)
    return [f"{finding.severity}: {finding.seen}" for finding in oauth_sections(facts)]


def test_a_cluster_without_sections_has_no_finding() -> None:
    assert findings([], []) == []


def test_names_paths_and_the_order_of_audiences_may_differ() -> None:
    other = PROVIDER._replace(name="main", audience=("b", "a"), authority="ca.pem", token_file="token", refresh_ms=100)
    assert findings([PROVIDER], None, [other]) == ["ok: the same settings on broker 1, 3"]


def test_a_broker_without_the_section_is_named() -> None:
    assert findings([PROVIDER], [], []) == ["warning: broker 2, 3 has no section for it, and refuses its tokens"]


@pytest.mark.parametrize(
    ("setting", "changes"),
    [
        ("audience", {"audience": ("a",)}),
        ("principals", {"rules": RULES[::-1]}),
        ("principals", {"rules": (RULES[0], parse_claim_rule("sub has *"))}),
        ("audience_claim", {"audience_claim": ("client_id",)}),
        ("allow_unverified_email", {"allow_unverified_email": True}),
        ("jwks_url", {"jwks_url": "https://sso.test/keys"}),
        ("clock_skew_ms", {"clock_skew_ms": 0}),
    ],
)
def test_a_different_setting_is_named(setting: str, changes: dict[str, Any]) -> None:
    found = findings([PROVIDER], [PROVIDER._replace(**changes)], [PROVIDER])
    assert found == [f"warning: {setting} differs between broker 1, 3 and broker 2"]


def test_rules_have_the_digest_of_release_0_7() -> None:
    assert oauth_info(PROVIDER).digests["principals"] == "c4c357fc089e2ef9"


def test_a_setting_that_only_the_previous_release_has_is_no_difference() -> None:
    previous = oauth_info(PROVIDER)
    previous.digests["refuse_administrators"] = "b5bea41b6c623f7c"
    brokers = {
        number: BrokerFacts(DescribeBrokerResponse(number, "c", "v", oauth=[section]))
        for number, section in enumerate((previous, oauth_info(PROVIDER)), 1)
    }
    assert [finding.severity for finding in oauth_sections(Facts(brokers=brokers))] == ["ok"]
