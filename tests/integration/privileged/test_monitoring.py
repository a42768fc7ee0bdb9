"""A real Prometheus scrapes three brokers and the exporter, using the configuration in deploy/.

Every dashboard panel and alert has the series that it queries, before and after a broker is killed.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio

from flyq.client.api import Client
from flyq.host.ports import free_ports
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind
from tests.compat.versions import CURRENT
from tests.integration.security.conftest import Secure
from tests.support.cluster import Node, ProcessCluster
from tests.support.commands import environment
from tests.support.outbox import open_outbox
from tests.support.prometheus import CONFIGURATION, ROOT, Programs, Prometheus

pytestmark = pytest.mark.privileged

ALERTS = (CONFIGURATION / "alerts.yml").read_text().replace("name-topics-here", "orders")
ONLY_IN_TROUBLE = ("flyq_health_problems", "flyq_partition_problem")
"""Series that are there while something is wrong: the first once there is no majority, the second without a broker."""
AT_WORK = ("RequestErrors", "PartitionErrors", "GroupWithoutMembers", "DeadLetters")
"""Alerts whose condition `work` and `prepare` make true; then those that a killed broker adds, and the next one."""
WITHOUT_A_BROKER = (
    "TargetDown", "BrokersMissing", "PartitionsUnderReplicated", "PartitionsLeaderless", "PartitionsUnderMinIsr",
)  # fmt: skip
WITHOUT_A_MAJORITY = ("MetadataLeader", "HealthProblem")
OF_KAFKA = (
    'sum(rate(kafka_topic_partition_current_offset{instance="@", topic=~".+"}[1m])) by (topic)',
    'sum(kafka_consumergroup_lag{instance="@",topic=~".+"}) by (consumergroup, topic) ',
    "sum(delta(kafka_topic_partition_current_offset{instance=~'@', topic=~\".+\"}[5m])/5) by (topic)",
    "sum(delta(kafka_consumergroup_current_offset{instance=~'@',topic=~\".+\"}[5m])/5) by (consumergroup, topic)",
    'sum by(topic) (kafka_topic_partitions{instance="@",topic=~".+"})',
)
"""What the dashboard reads that comes with kafka_exporter; `@` is the exporter."""
SUFFIX_COMPLAINT = r'kafka_consumergroup_\w+_sum non-histogram and non-summary metrics should not have "_sum" suffix'
"""The names are kafka_exporter's."""


def panels() -> dict[str, str]:
    """Expression of every panel, as Grafana sends it, to where it stands."""
    found = {}
    for path in sorted((ROOT / "deploy" / "grafana" / "dashboards").glob("*.json")):
        for panel in json.loads(path.read_text())["panels"]:
            for target in panel["targets"]:
                expression = target["expr"].replace("$__rate_interval", "10s")
                found[re.sub(r"\$\w+", ".*", expression)] = f"{path.name}: {panel['title']}"
    return found


def alerts() -> dict[str, str]:
    """Name to expression."""
    blocks = re.findall(r"- alert: (\w+)\n +expr: (?:\|\n)?(.+?)\n +(?:for|labels):", ALERTS, re.DOTALL)
    return dict(blocks)


def selectors(expressions: Iterable[str]) -> list[str]:
    """The series that they read."""
    series = re.compile(r"\b(?:flyq_\w+|kafka_\w+|up\b)(?:\{[^}]*\})?")
    return sorted({one for text in expressions for one in series.findall(text)})


def split(expressions: Iterable[str], names: Iterable[str]) -> tuple[list[str], list[str]]:
    """Those that read one of these metrics, and the others."""
    reading = [one for one in expressions if any(name in one for name in names)]
    return reading, [one for one in expressions if one not in reading]


@asynccontextmanager
async def exporter(cluster: ProcessCluster) -> AsyncIterator[int]:
    """Its port."""
    [port] = free_ports(1)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "flyq", "exporter", "-b", cluster.bootstrap, "--listen", f"127.0.0.1:{port}",
        "--interval", "1s", env=environment(), stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert process.stderr is not None
        assert b"ready at" in await asyncio.wait_for(process.stderr.readline(), 60)
        yield port
    finally:
        process.kill()
        await process.communicate()


@asynccontextmanager
async def relay(cluster: ProcessCluster, directory: Path) -> AsyncIterator[int]:
    """Run an outbox relay, and yield its port."""
    [port], url = free_ports(1), open_outbox(f"sqlite:///{directory}/db").url
    options = "-b", cluster.bootstrap, "--listen", f"127.0.0.1:{port}", "--database-url", url
    async with CURRENT.spawn("flyq", "outbox", "relay", *options):
        yield port


def configured(cluster: ProcessCluster, exporter_port: int, relay_port: int, directory: Path) -> Path:
    """The shipped files with other addresses, and seconds for minutes."""
    text = (CONFIGURATION / "prometheus.yml").read_text().replace("15s", "1s")
    for port, node in zip((7171, 7271, 7371), cluster.nodes.values(), strict=True):
        text = text.replace(f'"localhost:{port}"', f'"{node.address}"')
    text = text.replace('"localhost:9308"', f'"127.0.0.1:{exporter_port}"')
    text += f'  - job_name: outbox\n    static_configs: [{{targets: ["127.0.0.1:{relay_port}"]}}]\n'
    assert '"localhost' not in text
    (directory / "alerts.yml").write_text(ALERTS)
    (directory / "prometheus.yml").write_text(text)
    return directory / "prometheus.yml"


async def prepare(client: Client) -> None:
    """Topics of all kinds, an empty group, a dead letter and a queue."""
    configs = {"index.secondary": "key", "cleanup.policy": "compact"}
    await client.admin.create_topics(
        {
            "orders": {"num_partitions": 3, "configs": configs},
            "orders.dlq": {},
            "alone": {"num_partitions": 3, "replication_factor": 1},
            "strict": {"configs": {"min.insync.replicas": 3}},
        }
    )
    await client.admin.reset_group_offsets("audit", {TopicPartition("orders", 0): 0})
    async with client.producer() as producer, client.worker("orders.dlq", group_id="triage") as worker:
        await producer.send_and_wait("orders.dlq", b"v", headers={"flyq-topic": b"orders"})
        await anext(aiter(worker))


async def work(client: Client) -> None:
    """Traffic of all kinds until it is cancelled: writers, a group, and requests that fail."""
    async with (
        client.producer() as producer,
        client.consumer("orders", group_id="shop", auto_offset_reset="earliest") as consumer,
    ):
        while True:
            try:
                await producer.send_many("orders", [(b"%d" % key, b'{"user": 1}') for key in range(100)])
                await consumer.getmany(timeout_ms=100)
                await client.admin.create_topics({"orders": {}}, raise_errors=False)
                await client.admin.alter_cluster_configs({"no.such.key": 1})
            except FlyqError:
                await asyncio.sleep(0.05)


async def connect_unauthenticated(node: Node) -> None:
    """Who is turned away."""
    reader, writer = await asyncio.open_connection(node.host, node.port)
    writer.write(b"GET /metrics HTTP/1.0\r\nHost: evil.example\r\n\r\n")
    assert b" 403 " in await reader.readline()
    writer.close()


async def check_pages(cluster: ProcessCluster, exporter_port: int, promtool: str) -> None:
    """promtool has no complaint about what is served."""
    first = next(iter(cluster.nodes.values()))
    for port in (first.port, exporter_port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode())
        page = (await reader.read()).partition(b"\r\n\r\n")[2]
        writer.close()
        done = await asyncio.to_thread(subprocess.run, [promtool, "check", "metrics"], input=page, capture_output=True)
        complaints = [line for line in done.stderr.decode().splitlines() if not re.fullmatch(SUFFIX_COMPLAINT, line)]
        assert not complaints, (port, complaints)
        assert done.returncode in ((0,) if port == first.port else (0, 3))


@pytest_asyncio.fixture(scope="module", loop_scope="module", autouse=True)
async def secured(
    prometheus: Programs, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[tuple[Prometheus, str]]:
    """One that is to scrape a broker with access control, by the lines of the shipped configuration that are comments,
    as docs/operations/monitoring.md says, and the broker's address. Any Prometheus looks for its targets 5 s after its
    start: this one does while another test waits for its own."""
    directory = tmp_path_factory.mktemp("secured")
    secure = Secure(directory)
    await secure.start()
    try:
        await secure.user("scraper", [Acl("User:scraper", Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER)])
        async with secure.connect() as client:
            token = await client.admin.create_token("scraper", scopes=[Operation.DESCRIBE])
        (directory / "flyq.token").write_text(f"{token}\n")
        text = (CONFIGURATION / "prometheus.yml").read_text().replace("15s", "1s")
        text = re.sub("# (scheme|tls_config|authorization):", r"\1:", text)
        address = f"127.0.0.1:{secure.port}"
        (directory / "prometheus.yml").write_text(text.replace("localhost:7171", address))
        (directory / "alerts.yml").write_text(ALERTS)
        async with Prometheus(prometheus.prometheus, directory / "prometheus.yml", directory / "data") as server:
            yield server, address
    finally:
        await secure.broker.stop()


def test_the_configuration_passes_validation(prometheus: Programs) -> None:
    command = [prometheus.promtool, "check", "config", "--lint=all", "--lint-fatal", CONFIGURATION / "prometheus.yml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.asyncio(loop_scope="module")
async def test_every_panel_and_alert_has_its_series(prometheus: Programs, tmp_path: Path) -> None:
    async with (
        ProcessCluster(tmp_path / "cluster") as cluster,
        exporter(cluster) as port,
        relay(cluster, tmp_path) as relay_port,
    ):
        client = await cluster.client()
        await prepare(client)
        working = asyncio.create_task(work(client))
        for node in cluster.nodes.values():
            await connect_unauthenticated(node)
        config = configured(cluster, port, relay_port, tmp_path)
        async with Prometheus(prometheus.prometheus, config, tmp_path / "data") as server:
            # Until every target has data, a pass over all expressions would only use up the time limit.
            await server.until(cluster, ["sum(max_over_time(up[5m])) == 5", "flyq_dead_letters_waiting"])
            wanted = [*panels(), *selectors(alerts().values())]
            wanted += [expression.replace("@", f"127.0.0.1:{port}") for expression in OF_KAFKA]
            expressions = {name.removeprefix("Flyq"): expression for name, expression in alerts().items()}
            await server.until(cluster, [*(expressions[name] for name in AT_WORK), *split(wanted, ONLY_IN_TROUBLE)[1]])
            await check_pages(cluster, port, prometheus.promtool)
            # On a busy machine, a scrape can exceed its second or a replica can lag, until the next scrape.
            await server.until_empty(cluster, [expressions[name] for name in (*WITHOUT_A_BROKER, *WITHOUT_A_MAJORITY)])

            victim = await cluster.leader("orders")
            await victim.kill()
            later, now = split(wanted, ONLY_IN_TROUBLE[:1])
            await server.until(cluster, [*(expressions[name] for name in WITHOUT_A_BROKER), *now])
            working.cancel()  # while there is a majority: without one its group cannot be left
            await asyncio.gather(working, return_exceptions=True)
            await cluster.others(victim)[0].kill()
            await server.until(cluster, [*(expressions[name] for name in WITHOUT_A_MAJORITY), *later])


async def scraped(server: Prometheus, address: str) -> bool:
    """Has it read that broker's metrics?"""
    try:
        return bool(await server.query(f'flyq_build_info{{instance="{address}"}}'))
    except OSError:
        return False  # it starts


@pytest.mark.asyncio(loop_scope="module")
async def test_a_cluster_with_access_control_is_scraped(secured: tuple[Prometheus, str]) -> None:
    server, address = secured
    async with asyncio.timeout(60):
        while not await scraped(server, address):  # noqa: ASYNC110 (another process reads it)
            await asyncio.sleep(0.1)
