"""The OAuth guide's settings, against a local issuer that imitates each provider."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import pytest

import flyq
from flyq.app.config import load_config
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.commands import ROOT
from tests.support.security.broker import Secure, write_settings
from tests.support.security.issuer import DISCOVERY_PATH, TOKEN_PATH, Issuer, Request, Response, SigningKey
from tests.support.waiting import until

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guides/oauth.md").read_text()
REFERENCE = (ROOT / "docs/reference/oauth.md").read_text()
SECRET = "a+b/c~d=="


class Format(NamedTuple):
    """A provider's URLs, the parameters that it requires, and its claims. The page's placeholders serve as values."""

    issuer: str
    token_url: str
    parameters: Mapping[str, str]
    claims: Mapping[str, Any]
    other_application: Mapping[str, Any]
    other_audience: Mapping[str, Any] = {"aud": "other"}
    backdated_seconds: int = 0
    decodes_credentials: bool = True


FORMATS = {
    "Entra": Format(
        "https://login.microsoftonline.com/TENANT_ID/v2.0",
        "https://login.microsoftonline.com/TENANT_ID/oauth2/v2.0/token",
        {"scope": "api://API_ID/.default"},
        {"aud": "API_ID", "azp": "CLIENT_ID", "sub": "4f1c", "oid": "4f1c", "tid": "TENANT_ID", "ver": "2.0"},
        {"azp": "other"},
        backdated_seconds=300,
    ),
    "Okta": Format(
        "https://DOMAIN/oauth2/SERVER_ID",
        "https://DOMAIN/oauth2/SERVER_ID/v1/token",
        {"scope": "flyq"},
        {"aud": "flyq", "cid": "CLIENT_ID", "sub": "CLIENT_ID", "scp": ["flyq"], "ver": 1},
        {"cid": "other", "sub": "other"},
    ),
    "Auth0": Format(
        "https://DOMAIN/",
        "https://DOMAIN/oauth/token",
        {"audience": "flyq"},
        {"aud": "flyq", "azp": "CLIENT_ID", "sub": "CLIENT_ID@clients", "gty": "client-credentials"},
        {"azp": "other", "sub": "other@clients"},
    ),
    "Cognito": Format(
        "https://cognito-idp.REGION.amazonaws.com/POOL_ID",
        "https://DOMAIN/oauth2/token",
        {},
        {"client_id": "CLIENT_ID", "sub": "CLIENT_ID", "token_use": "access", "scope": "mail/send broker/shop"},
        {"scope": "mail/send broker/billing"},
        other_audience={"client_id": "other", "sub": "other"},
    ),
    "Google": Format(
        "https://accounts.google.com",
        "",
        {},
        {"aud": "flyq", "sub": "1112", "email": "ACCOUNT@PROJECT.iam.gserviceaccount.com", "email_verified": True},
        {"email": "ACCOUNT@other.iam.gserviceaccount.com"},
    ),
    "Authentik": Format(
        "https://DOMAIN/application/o/SLUG/",
        "https://DOMAIN/application/o/token/",
        {},
        {"aud": "CLIENT_ID", "azp": "CLIENT_ID", "sub": "ak-NAME-client_credentials"},
        {"sub": "shop"},
        decodes_credentials=False,
    ),
}


def documented() -> dict[str, list[str]]:
    """Return each provider's TOML blocks: that for brokers, and that for clients."""
    section = REFERENCE.partition("## Other providers")[2].partition("\n## ")[0]
    providers = (text.partition("\n") for text in section.split("\n### ")[1:])
    return {name: re.findall(r"```toml\n(.*?)```", text, re.DOTALL) for name, _, text in providers}


@cache
def rsa_key() -> SigningKey:
    return SigningKey("RS256")


def local(text: str, issuer: Issuer) -> str:
    """Point every URL at the local issuer. The host becomes part of the path, so that a wrong one is noticed."""
    return re.sub("https?://", f"{issuer.url}/", text)


def mint(issuer: Issuer, form: Format, **changes: Any) -> str:
    now = int(time.time())
    standard = {"iss": local(form.issuer, issuer), "iat": now - form.backdated_seconds, "exp": now + 3600}
    return rsa_key().sign({**standard, **form.claims, **changes})


def imitate(issuer: Issuer, form: Format) -> None:
    authenticate, url = issuer.routes.pop(TOKEN_PATH), local(form.issuer, issuer)

    def grant(request: Request) -> Response:
        if (response := authenticate(request)).status != 200:
            return response
        if not form.parameters.items() <= request.form.items():
            return Response(400, {"error": "invalid_request"})
        return Response(200, response.body | {"access_token": mint(issuer, form)})

    issuer.keys, issuer.decodes_credentials = [rsa_key()], form.decodes_credentials
    discovery = Response(200, {"issuer": url, "jwks_uri": issuer.jwks_url})
    issuer.routes[urlsplit(url).path.rstrip("/") + DISCOVERY_PATH] = lambda _: discovery
    issuer.routes[urlsplit(local(form.token_url, issuer)).path] = grant


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    with Issuer({"CLIENT_ID": SECRET}) as made:
        yield made


def append(file: str, text: str) -> None:
    with open(file, "a") as stream:
        stream.write(f"{text}\n")


@asynccontextmanager
async def running(directory: Path, section: str) -> AsyncIterator[Secure]:
    secure, file = Secure(directory / "cluster"), f"{directory}/cluster/1/flyq.toml"
    append(file, f"\n{section}")
    assert load_config(file, {}, {})[0].warnings() == []
    await secure.start()
    try:
        await until(lambda: not secure.broker.core.facts().oauth_problems, "the broker has keys")
        yield secure
    finally:
        await secure.broker.stop()


async def log_in(secure: Secure, token: str) -> tuple[int, str]:
    status, _, body = await secure.http("/v1/session", f"Authorization: Bearer {token}")
    return status, body.get("user") or body["error"]["message"]


@pytest.mark.parametrize("provider", sorted({*FORMATS, *documented()}))
async def test_a_providers_settings_log_in_only_their_application(
    tmp_path: Path, issuer: Issuer, provider: str
) -> None:
    form = FORMATS[provider]
    imitate(issuer, form)
    for_broker, for_client = (local(settings, issuer) for settings in documented()[provider])
    async with running(tmp_path, for_broker) as secure:
        await secure.user("shop", [Acl("User:shop", Operation.ALL, ResourceKind.TOPIC, "orders")])
        if form.token_url:
            file = write_settings(secure, user="CLIENT_ID", password=SECRET)
        else:
            file = write_settings(secure)
            append(f"{secure.directory}/id-token", mint(issuer, form))
        append(file, for_client.removeprefix("[client]\n"))
        async with flyq.connect(**flyq.connection_settings(file)) as client, client.producer() as producer:
            await client.admin.create_topics(["orders"])
            assert (await producer.send_and_wait("orders", b"book")).offset == 0
        for changes in (form.other_application, form.other_audience):
            assert (await log_in(secure, mint(issuer, form, **changes)))[0] == 401


def first_section(issuer: Issuer) -> str:
    section = re.findall(r"```toml\n(\[oauth.*?)```", GUIDE, re.DOTALL)[0]
    return re.sub('https?://[^"]+', issuer.url, section)


ALTER_ACLS = Acl("User:deployer", Operation.ALTER, ResourceKind.CLUSTER, "*")


async def test_the_guide_admits_an_administrator_only_by_a_rule_that_names_it(tmp_path: Path, issuer: Issuer) -> None:
    section = first_section(issuer).replace("principals = [", 'principals = ["sub=4f1c -> deployer", ')
    async with running(tmp_path, section) as secure:
        await secure.user("deployer", [ALTER_ACLS])
        status, reason = await log_in(secure, issuer.mint("deployer"))
        assert status == 401 and "deployer may change users or ACLs" in reason
        assert await log_in(secure, issuer.mint("4f1c")) == (200, "deployer")
