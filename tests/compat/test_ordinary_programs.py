"""The programs in `ordinary/` use only the manual, and have the same results on the previous release and the source."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import flyq
from flyq.app.offline.new_cluster import encode_toml
from flyq.errors import RejectedByValidator
from tests.compat.deployment import deploy
from tests.compat.versions import CURRENT, HERE, PREVIOUS, TIMEOUT, Version
from tests.support.backup.backups import contents
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow

ORDERS = range(100)


@dataclass(frozen=True, kw_only=True)
class Installation(Version):
    """A version that also imports from `site`, which has the programs and the entry point of their plugin."""

    site: Path
    can_fork = False

    def environment(self, **settings: str) -> dict[str, str]:
        variables = super().environment(FLYQ_VALIDATION__TIMEOUT_MS="1m", **settings)
        return variables | {name: f"{self.site}{os.pathsep}{variables[name]}" for name in ("PATH", "PYTHONPATH")}

    @contextlib.asynccontextmanager
    async def start(
        self, command: list[str], seconds: float = TIMEOUT, **settings: str
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = await asyncio.create_subprocess_exec(
            *command, cwd=self.site, env=self.environment(**settings), start_new_session=True, **pipes
        )
        try:
            async with asyncio.timeout(seconds):
                yield process
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()


@dataclass
class Shop:
    """A broker with `ORDERS` in the topic `orders`, and the empty topic `results`."""

    installation: Installation
    cluster: ProcessCluster
    client: flyq.Client

    def start(self, line: str, **settings: str) -> contextlib.AbstractAsyncContextManager[asyncio.subprocess.Process]:
        command = self.installation.command(*line.split())
        return self.installation.start(command, FLYQ_BOOTSTRAP_SERVERS=self.cluster.bootstrap, **settings)

    async def results(self) -> list[str]:
        return [bytes(record.value).decode() for record in (await contents(self.client, "results"))[2]]


async def outcome(process: asyncio.subprocess.Process) -> tuple[int | None, str]:
    process.stdin.close()
    output, _ = await process.communicate()
    return process.returncode, output.decode()


@pytest.fixture(params=[PREVIOUS, "current"])
def version(request: pytest.FixtureRequest, extract: Callable[[str], Version]) -> Version:
    return CURRENT if request.param == "current" else extract(request.param)


@pytest.fixture
def installation(version: Version, tmp_path: Path) -> Installation:
    site = shutil.copytree(HERE / "ordinary", tmp_path / "site")
    (package := site / "shop-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: shop\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[flyq.validator]\norder = order_validator:validate\n")
    (site / "flyq").write_text(f'#!/bin/sh\nexec {shlex.join(version.command("flyq"))} "$@"\n')
    (site / "flyq").chmod(0o755)
    return Installation(version.root, name=version.name, site=site)


@pytest.fixture
async def shop(version: Version, installation: Installation, tmp_path: Path) -> AsyncIterator[Shop]:
    async with deploy(version, tmp_path / "broker", "standalone") as cluster:
        client = await cluster.client()
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("orders", "results")})
        async with client.producer() as producer:
            for number in ORDERS:
                await producer.send("orders", b"%d" % number, key=b"%d" % number)
            await producer.flush()
        yield Shop(installation, cluster, client)


async def test_a_flask_command(shop: Shop) -> None:
    async with shop.start(f"flask --app flask_command save {len(ORDERS)}") as command:
        assert await outcome(command) == (0, "")
    assert sorted(map(int, await shop.results())) == [number for number in ORDERS if number % 10]


async def test_a_django_worker_with_a_cache(shop: Shop) -> None:
    async def has_finished() -> bool:
        return worker.returncode is not None or len(await shop.results()) >= len(ORDERS)

    line = "flyq worker django_worker:invoice --topic orders --group billing --concurrency 8"
    async with shop.start(line, DJANGO_SETTINGS_MODULE="django_worker") as worker:
        await shop.cluster.until(has_finished, "every order has an invoice")
        worker.terminate()
        code, output = await outcome(worker)
    assert code == 0
    assert sorted(await shop.results()) == sorted(f"{number} 1.0{number % 2}" for number in ORDERS)
    assert 1 <= output.count("connected to the cache") <= 8


async def test_a_fastapi_service(shop: Shop) -> None:
    async def post(path: str) -> str:
        service.stdin.write(f"{path}\n".encode())
        return (await service.stdout.readline()).decode().strip()

    async with shop.start("fastapi_service") as service:
        assert await post("/orders/tea") == '201 {"offset":0}'
        assert await post("/orders/tea?repeat=20000000") == '413 {"detail":"too large"}'
        assert await post("/orders/milk") == '201 {"offset":1}'
        assert await shop.results() == ["tea", "milk"]
        broker = shop.cluster.nodes[1].process
        broker.send_signal(signal.SIGSTOP)
        try:
            assert await post("/views/tea") == "202 null"
            status = 120 if shop.installation.name == CURRENT.name else 0  # the record of the last request is lost
            assert await outcome(service) == (status, "")  # this hangs if closing ignores the shutdown's limit
        finally:
            broker.send_signal(signal.SIGCONT)


async def test_a_loader(shop: Shop) -> None:
    rows = [f"results,c{number % 7},{number}" for number in range(5000)]
    rows.insert(2500, "refunds,,1")
    (shop.installation.site / "rows.csv").write_text("\n".join(["topic,customer,amount", *rows]))
    async with shop.start("loader rows.csv") as loader:
        assert await outcome(loader) == (3, "5000 loaded, 1 refused\n")
    assert list(map(json.loads, await shop.results())) == [{"amount": str(number)} for number in range(5000)]


async def test_an_importer_that_catches_the_error_of_a_flush(shop: Shop) -> None:
    async with shop.start("importer", PYTHONWARNINGS="error") as importer:
        assert await outcome(importer) == (0, "tuesday 100 refused\nmonday 100 in order\nwednesday 100 in order\n")


async def test_a_script_that_continues_a_load(shop: Shop) -> None:
    await shop.client.admin.alter_topics({"results": {"set": {"max.message.bytes": "2KiB"}}})
    lines = ["a", "b", "c" * 5000, "d" * 5000]
    (shop.installation.site / "lines.txt").write_text("\n".join(lines))
    command = ["sh", "resume.sh", "results", "lines.txt"]
    async with shop.installation.start(command, FLYQ_BOOTSTRAP_SERVERS=shop.cluster.bootstrap) as script:
        assert await outcome(script) == (0, "")
    assert await shop.results() == lines


async def test_an_http_client_that_drops_refused_records(shop: Shop) -> None:
    limits = {"message.timestamp.after.max.ms": "1h", "validators": "key-required"}
    await shop.client.admin.alter_topics({"results": {"set": limits}})
    async with shop.start(f"http_uploader http://{shop.cluster.bootstrap}/v1/topics/results/records") as uploader:
        assert await outcome(uploader) == (0, "timestamps: dropped b d\nkeys: dropped f\n")
    assert await shop.results() == ["a", "c", "e", "g"]


@pytest.mark.heavy
async def test_an_outbox_backlog_under_a_quota_has_no_transaction_timeout(shop: Shop) -> None:
    await shop.client.admin.alter_quota("client:relay", {"bytes_in_per_second": 15_000})
    command = shop.installation.command("outbox_backlog")
    async with shop.installation.start(command, seconds=400, FLYQ_BOOTSTRAP_SERVERS=shop.cluster.bootstrap) as relay:
        assert await outcome(relay) == (0, "")
    assert [int(value[-3:]) for value in await shop.results()] == list(range(515))


@pytest.mark.extended_except(PREVIOUS)
async def test_an_operators_cron_script(installation: Installation, tmp_path: Path) -> None:
    """It has a new 30-day token. A topic has two replicas, and its validator has just rejected a malformed record."""

    async def has_noticed() -> bool:
        return any(["plugin-failing" in (await node.get("/healthz", TIMEOUT))[1] for node in cluster.nodes.values()])

    async with deploy(installation, tmp_path / "cluster", "cluster") as cluster:
        client, authority = await cluster.client(), cluster.access.authority
        await client.admin.create_topics({"orders": {"replication_factor": 2, "configs": {"validators": "order"}}})
        async with client.producer() as producer:
            await producer.send_and_wait("orders", b'{"id": 1}')
            with pytest.raises(RejectedByValidator):
                await producer.send_and_wait("orders", b"malformed")
        await cluster.until(has_noticed, "a broker reports the failed call")
        token = await client.admin.create_token("admin", expires_ms=datetime.now(UTC) + timedelta(days=30))
        settings = {"bootstrap_servers": cluster.bootstrap, "authority": authority, "token": token}
        (config := tmp_path / "cron.toml").write_bytes(encode_toml({"client": settings}))
        await cluster.in_sync()
        command = ["sh", "cron.sh", authority, *(node.address for node in cluster.nodes.values())]
        async with installation.start(command, FLYQ_CONFIG=str(config)) as script:
            assert await outcome(script) == (0, 3 * "probe 0\n" + "health 0\ndoctor 0\nbackup 0\n")
        assert len(await client.admin.list_backups(installation.site / "backups")) == 1
