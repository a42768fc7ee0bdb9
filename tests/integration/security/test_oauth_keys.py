"""A broker with identity providers: their keys, its health and its metrics."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from typing import Any

import pytest

from flyq.cli.admin import health
from flyq.cli.doctor.collector import collect
from flyq.health.checks.settings import oauth_sections
from flyq.health.report import CLUSTER, report
from flyq.program.runtime import make_target
from tests.support.security.issuer import AUDIENCE, Issuer

pytestmark = pytest.mark.slow


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    with Issuer() as made:
        yield made


async def restart(secure: Any, **issuers: Issuer) -> None:
    """Trust each issuer in a section of that name, which is also the prefix of its users."""
    variables = {}
    for name, issuer in issuers.items():
        section = {"ISSUER": issuer.url, "AUDIENCE": AUDIENCE, "PRINCIPALS": f"sub=* -> {name}.*"}
        variables |= {f"FLYQ_OAUTH__{name.upper()}__{key}": value for key, value in section.items()}
    await secure.broker.stop()
    await secure.start(**variables)


async def has_keys(secure: Any) -> None:
    async with asyncio.timeout(120):
        while secure.broker.core.facts().oauth_problems:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def request_with(secure: Any, token: str) -> tuple[int, str]:
    status, _, body = await secure.http("/v1/topics", f"Authorization: Bearer {token}")
    return status, str(body)


async def test_a_broker_starts_during_an_outage_and_is_unhealthy_until_it_has_keys(secure: Any, issuer: Issuer) -> None:
    await secure.user("sso.shop")
    with issuer.outage():
        await restart(secure, sso=issuer)
        assert (await secure.http("/readyz"))[0] == 200
        assert (await request_with(secure, issuer.mint("shop")))[0] == 503
        async with secure.connect() as client:
            problems = report(await health.collect(client), CLUSTER).problems
        assert "oauth.sso has no keys" in {it.code: it.seen for it in problems}["oauth-keys"]
        assert b"flyq_oauth_keys_age_seconds{" not in await secure.broker.core.metrics.text()
    await has_keys(secure)
    with issuer.outage():
        assert (await request_with(secure, issuer.mint("shop")))[0] == 200
        facts = await collect(make_target(str(secure.directory / "client.toml"), None, None), metrics=True)
    assert "oauth-keys" not in [reason.code for reason in facts.brokers[1].about.reasons]
    assert re.search(r'^flyq_oauth_keys_age_seconds\{provider="sso"\} \d', facts.metrics[1], re.MULTILINE)
    assert [finding.what for finding in oauth_sections(facts)] == [f"OAuth issuer {issuer.url}"]


async def test_only_the_keys_and_rules_of_a_tokens_issuer_apply(secure: Any, issuer: Issuer) -> None:
    await secure.user("sso.shop")
    with Issuer() as partner:
        partner.keys[0].id = issuer.keys[0].id
        await restart(secure, sso=issuer, partner=partner)
        await has_keys(secure)
        assert (await request_with(secure, issuer.mint("shop")))[0] == 200
        status, body = await request_with(secure, partner.mint("shop"))
        assert status == 401 and "partner.shop" in body
        status, body = await request_with(secure, partner.mint("shop", iss=issuer.url))
        assert status == 401 and "signature is invalid" in body
