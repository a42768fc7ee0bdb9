"""A person opens the dashboard through oauth2-proxy and Keycloak's login page, in Chromium."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

from flyq.host.ports import free_ports
from tests.identity_providers import guide
from tests.identity_providers.keycloak import CHEAP_HASHES, Keycloak, Realm, mapper
from tests.identity_providers.processes import private_environment, started
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import need_browser
from tests.support.programs import conda
from tests.support.programs.browser import Browser

TIMEOUT = 180
_COUNT_STREAMS = """
    window.streamsEnded = 0;
    window.EventSource = class extends EventSource {
        constructor(url) {
            super(url);
            this.addEventListener("error", () => window.streamsEnded++);
        }
    };
"""


async def create_realm(keycloak: Keycloak, url: str) -> Realm:
    """Ann is in the group `on-call`, and Bob is not."""
    groups = {"claim.name": "groups", "full.path": "false", "id.token.claim": "true"}
    client = {
        "clientId": "flyq-dashboard",
        "secret": keycloak.secret,
        "redirectUris": [f"{url}/oauth2/callback"],
        "protocolMappers": [mapper("oidc-group-membership-mapper", groups)],
    }
    people = [
        keycloak.person(name, emailVerified=True, groups=member_of)
        for name, member_of in {"ann": ["/on-call"], "bob": []}.items()
    ]
    return await keycloak.create_realm(
        clients=[client], groups=[{"name": "on-call"}], users=people, passwordPolicy=CHEAP_HASHES
    )


@contextlib.asynccontextmanager
async def running_proxy(
    cluster: ProcessCluster, issuer: str, secret: str, port: int, directory: Path
) -> AsyncIterator[None]:
    values = guide.addresses(cluster) | {guide.ISSUER: issuer, "https://flyq.example": _url(port)}
    (directory / "oauth2-proxy.cfg").write_text(guide.example("upstreams", values))
    (directory / "dashboard.secret").write_text(secret)
    (directory / "cookie.secret").write_text(secrets.token_hex(16))
    overrides = (f"--http-address=127.0.0.1:{port}", "--cookie-refresh=5s")
    command = [conda.program("oauth2-proxy"), "--config", "oauth2-proxy.cfg", *overrides]
    variables = private_environment(directory, SSL_CERT_FILE=cluster.access.authority)
    async with started(command, directory / "oauth2-proxy.log", variables) as proxy:
        await proxy.until_serving(f"http://127.0.0.1:{port}/ping")
        yield


def _url(port: int) -> str:
    """Keycloak is at 127.0.0.1, so the browser returns from another site, as it does from a real provider."""
    return f"http://localhost:{port}"


async def start_signing_in(browser: Browser, url: str) -> None:
    """Open `url`, and press the button on the proxy's own page."""
    await browser.open(url)
    await browser.until("document.readyState == 'complete' && document.querySelector('[name=rd]')", TIMEOUT)
    await browser.evaluate("document.querySelector('form button').click()")


async def sign_in(browser: Browser, url: str, name: str, password: str) -> None:
    await browser.call("Network.clearBrowserCookies")
    await start_signing_in(browser, url)
    await browser.until("document.readyState == 'complete' && document.querySelector('#password')", TIMEOUT)
    for field, text in (("username", name), ("password", password)):
        await browser.evaluate(f"document.querySelector('#{field}').focus()")
        await browser.type(text)
    await browser.press("Enter")


async def shows(browser: Browser, selector: str, text: str) -> None:
    await browser.until(f"document.querySelector({selector!r})?.innerText.includes({text!r})", TIMEOUT)


async def check_live_data(browser: Browser, cluster: ProcessCluster) -> None:
    """New topics appear without a reload, also after the broker has ended the stream of the first token."""
    admin = (await cluster.client()).admin
    await browser.evaluate("location.hash = '#/topics'")
    await admin.create_topics(["before-expiry"])
    await shows(browser, "main", "before-expiry")
    await browser.until("window.streamsEnded > 0", TIMEOUT)
    await admin.create_topics(["after-expiry"])
    await shows(browser, "main", "after-expiry")


async def check_dashboard(keycloak: Keycloak, directory: Path) -> str:
    conda.program("oauth2-proxy")
    need_browser()
    settings = {"FLYQ_OAUTH__SSO__CLOCK_SKEW_MS": "0"}
    cluster = ProcessCluster(directory / "cluster", size=1, settings=settings, shim=False, security=True)
    port = next(port for port in free_ports(4) if port not in cluster.ports)
    realm = await create_realm(keycloak, _url(port))
    guide.add_to_brokers(cluster, guide.example("groups=on-call", {guide.ISSUER: realm.issuer}))
    async with (
        cluster,
        running_proxy(cluster, realm.issuer, realm.secret, port, directory),
        Browser(directory / "browser") as browser,
    ):
        await guide.run_as_superuser(cluster, guide.example("create ops"), directory / "admin.log")
        await browser.set_viewport(1280, 900)
        await browser.call("Page.addScriptToEvaluateOnNewDocument", source=_COUNT_STREAMS)

        await sign_in(browser, _url(port), "bob", realm.secret)
        await shows(browser, "body", "rule")

        await sign_in(browser, _url(port), "ann", realm.secret)
        await shows(browser, "main", "broker 1 is the controller")
        await shows(browser, "#foot .user", "ops")
        await check_live_data(browser, cluster)
    return "a member of the group sees live data as its user, also after the first token's expiry; others are refused"
