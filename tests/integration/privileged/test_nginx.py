"""deploy/nginx.conf with real nginx in front of every broker."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

import flyq
from flyq.host.ports import free_ports
from flyq.model.errors import AuthenticationFailed
from flyq.net.client import ClientConnection
from flyq.security.tls.certificates import KeyPair, issue_node
from flyq.security.tls.identity import Identity
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.clusters.dashboard import log_in, need_browser, shows
from tests.support.commands import ROOT
from tests.support.programs.browser import Browser
from tests.support.programs.debian import fetch, require_packages, unpack
from tests.support.storage.loop_disk import require_privileges

pytestmark = pytest.mark.privileged


@pytest.fixture(scope="module")
def nginx(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_privileges()
    require_packages("nginx")
    directory = tmp_path_factory.mktemp("nginx")
    fetch(directory, "download", "nginx")
    unpack(directory, directory)
    return directory / "usr/sbin/nginx"


def start_proxy(nginx: Path, node: Node, port: int, certificate: str) -> subprocess.Popen[bytes]:
    recipe = (ROOT / "deploy/nginx.conf").read_text()
    for example, actual in (
        ("listen 8443", f"listen 127.0.0.1:{port}"),
        ("10.0.0.1:7171", node.address),
        ("/node.", f"/{certificate}."),
        ("/etc/flyq", str(node.directory)),
    ):
        assert example in recipe
        recipe = recipe.replace(example, actual)
    paths = "".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (node.directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths}\n{recipe} }}"
    )
    return subprocess.Popen([nginx, "-p", node.directory, "-c", "nginx.conf", "-e", "stderr"])


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.asynccontextmanager
async def proxied(nginx: Path, cluster: ProcessCluster, certificate: str = "node") -> AsyncIterator[list[str]]:
    """Start the proxies and the cluster, and yield the advertised addresses."""
    ports = free_ports(len(cluster.nodes))
    with contextlib.ExitStack() as stack:
        for node, port in zip(cluster.nodes.values(), ports, strict=True):
            node.settings["FLYQ_LISTEN__ADVERTISE"] = f"127.0.0.1:{port}"
            stack.callback(stack.enter_context(start_proxy(nginx, node, port, certificate)).kill)
        async with cluster, asyncio.timeout(120):
            await cluster.until(lambda: all(map(is_listening, ports)), "nginx listens")
            yield [f"127.0.0.1:{port}" for port in ports]


async def use_dashboard(cluster: ProcessCluster, address: str) -> None:
    """Log in and read from the API. This leaves an idle upstream connection for the next upgrade."""
    origin, jar = f"https://{address}", aiohttp.CookieJar(unsafe=True)
    async with aiohttp.ClientSession(origin, headers={"Origin": origin}, cookie_jar=jar) as browser:
        form = {"user": cluster.access.user, "password": cluster.access.password}
        async with browser.post("/login", data=form, ssl=cluster.tls) as response:
            assert (response.status, str(response.url)) == (200, f"{origin}/ui/")
        async with browser.get("/v1/brokers", ssl=cluster.tls) as response:
            assert response.status == 200
            assert address.split(":")[1] in await response.text()


async def test_cluster_behind_nginx(nginx: Path, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, security=True)
    login = {"ssl": cluster.tls, "user": cluster.access.user, "password": cluster.access.password}
    records = [(b"key-%d" % n, bytes([n]) * 50_000) for n in range(60)]
    async with proxied(nginx, cluster) as addresses:
        for address in addresses:
            await use_dashboard(cluster, address)
            # A single attempt: the client's retries would hide a refused upgrade.
            host, port = address.split(":")
            (await ClientConnection.open(host, int(port), ssl=cluster.tls)).abort()
        async with flyq.connect(addresses, **login) as client, client.producer() as producer:
            await client.admin.create_topics({"orders": {"num_partitions": 3}})
            async with client.consumer("orders", group_id="billing", auto_offset_reset="earliest") as consumer:
                await producer.send_many("orders", records[:30])
                await (await cluster.leader("orders")).kill()
                await producer.send_many("orders", records[30:])
                received = {}
                while len(received) < len(records):
                    record = await consumer.getone()
                    received[record.key] = record.value
    assert received == dict(records)


@pytest.mark.heavy
async def test_a_browser_behind_nginx(nginx: Path, tmp_path: Path) -> None:
    need_browser()
    cluster = ProcessCluster(tmp_path, 1, security=True)
    async with proxied(nginx, cluster) as [address], Browser(tmp_path / "browser") as browser:
        await browser.call("Security.setIgnoreCertificateErrors", ignore=True)
        await browser.open(f"https://{address}/ui/#/brokers")
        await log_in(browser, cluster.access.user, cluster.access.password)
        await shows(browser, "Memory")
        await shows(browser, "Live", "#foot")
        await cluster.nodes[1].kill()  # nginx now answers with its own error page
        await shows(browser, "is not responding. The current state is unknown")
        await cluster.nodes[1].start()
        await shows(browser, "Live", "#foot")
        await browser.until("!document.querySelector('[role=alert], .stale')")


async def test_proxy_with_its_own_certificate_requires_tokens(nginx: Path, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, 1, security=True)
    authority = KeyPair((tmp_path / "authority.pem").read_bytes(), (tmp_path / "authority.key").read_bytes())
    pair = issue_node(authority, Identity("proxy", 1), datetime.datetime.now(datetime.UTC), ["127.0.0.1"])
    (tmp_path / "1/proxy.pem").write_bytes(pair.certificate)
    (tmp_path / "1/proxy.key").write_bytes(pair.key)
    async with cluster:
        token = await (await cluster.client()).admin.create_token("admin")
    async with proxied(nginx, cluster, "proxy") as [address]:
        await use_dashboard(cluster, address)
        async with flyq.connect(address, ssl=cluster.tls, token=token) as client:
            assert "admin" in await client.admin.describe_users()
        with pytest.raises(AuthenticationFailed):
            async with flyq.connect(address, ssl=cluster.tls, user="admin", password=cluster.access.password):
                pass
