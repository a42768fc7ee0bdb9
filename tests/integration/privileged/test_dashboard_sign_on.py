"""Single sign-on as in the guide, with real oauth2-proxy and a small provider, in a real browser."""

from __future__ import annotations

import contextlib
import secrets

import pytest
from aiohttp import web
from yarl import URL

from flyq.host.ports import free_ports
from tests.identity_providers import guide
from tests.identity_providers.dashboard import running_proxy, start_signing_in
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import need_browser, shows
from tests.support.programs import conda
from tests.support.security.issuer import DISCOVERY_PATH, Issuer, Response

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]
browser = dashboard.browser


@pytest.fixture(autouse=True)
def programs():
    need_browser()
    conda.program("oauth2-proxy")


@contextlib.asynccontextmanager
async def login_page(issuer, port):
    """Add the authorization code flow. Like a real provider's form, this one drops the fragment of the URL."""

    async def form(request):
        page = f'<form method="post" action="{request.rel_url}"><button>Continue as Ann</button></form>'
        return web.Response(text=page, content_type="text/html")

    async def submit(request):
        raise web.HTTPSeeOther(URL(request.query["redirect_uri"]).with_query(code="1", state=request.query["state"]))

    async def token(_):
        claims = {"aud": "flyq-dashboard", "groups": ["on-call"], "email": "ann@example.com", "email_verified": True}
        id_token = issuer.mint("ann", client_id=None, **claims)
        return web.json_response({"access_token": "unused", "token_type": "Bearer", "id_token": id_token})

    discovery = {
        "issuer": issuer.url,
        "jwks_uri": issuer.jwks_url,
        "authorization_endpoint": f"http://127.0.0.1:{port}/login",
        "token_endpoint": f"http://127.0.0.1:{port}/token",
        "id_token_signing_alg_values_supported": ["RS256"],
    }
    issuer.routes[DISCOVERY_PATH] = lambda _: Response(200, discovery)
    application = web.Application()
    application.add_routes([web.get("/login", form), web.post("/login", submit), web.post("/token", token)])
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield
    finally:
        await runner.cleanup()


async def test_signing_on_keeps_the_link_and_signing_out_is_noticed(browser, tmp_path):
    cluster = ProcessCluster(tmp_path / "cluster", size=1, shim=False, security=True)
    port, login_port = [port for port in free_ports(6) if port not in cluster.ports][:2]
    link = f"http://localhost:{port}/ui/#/topics?q=orders"
    with Issuer(algorithm="RS256") as issuer:
        guide.add_to_brokers(cluster, guide.example("groups=on-call", {guide.ISSUER: issuer.url}))
        async with (
            login_page(issuer, login_port),
            cluster,
            running_proxy(cluster, issuer.url, secrets.token_hex(8), port, tmp_path),
        ):
            await guide.run_as_superuser(cluster, guide.example("create ops"), tmp_path / "admin.log")
            await start_signing_in(browser, link)
            await shows(browser, "Continue as Ann", "form")
            await browser.evaluate("document.querySelector('button').click()")
            await shows(browser, "ops", "#foot .user")
            assert await browser.evaluate("location.href") == link

            await (await cluster.client()).admin.create_topics(["orders", "other"])
            await shows(browser, "1 of 2 topics")
            await shows(browser, "Live", "#foot")
            await browser.evaluate("fetch('/oauth2/sign_out').then(() => {})")  # as in another tab
            await shows(browser, "Sign in", "form")
