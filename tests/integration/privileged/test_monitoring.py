"""A real Prometheus scrapes three brokers and the exporter, using the configuration in deploy/.

Every dashboard panel and alert has the series that it queries, and their values follow what happens to the cluster.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest
import pytest_asyncio
from confluent_kafka import Consumer

from flyq.client.api import Client
from flyq.host.ports import free_ports
from flyq.model.errors import (
    FencedMember,
    FlyqError,
    OutcomeUnknown,
    RebalanceInProgress,
    UnknownMember,
    UnknownTopic,
    error_table,
)
from flyq.model.ids import TopicPartition
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind
from tests.support.applications.outbox import open_outbox
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.clusters.warm_process import WarmProcess
from tests.support.commands import environment
from tests.support.programs.prometheus import CONFIGURATION, RULES, Programs, Prometheus, panels, rules
from tests.support.security.broker import Secure

pytestmark = pytest.mark.privileged

ALERTS = RULES.read_text()
CONDITIONS = {
    rule["alert"].removeprefix("Flyq"): rule["expr"].replace("name-topics-here", "orders")
    for rule in rules()
    if "alert" in rule
}
PANELS = panels("10s")
RESTART_AGE = "cluster:flyq_restart_age_seconds:min"
ONLY_IN_TROUBLE = ("flyq_health_problems", "flyq_partition_problem")
"""Series that are there while something is wrong: the first once there is no majority, the second without a broker."""
ONLY_AFTER_A_BACKUP = "flyq_last_backup_timestamp_seconds"
ONLY_WITH_OAUTH = "flyq_oauth_keys_age_seconds"
"""This cluster has no provider. `tests/integration/security/test_oauth_keys.py` checks the series."""
ONLY_WITH_APPLICATIONS = ("flyq_consumer_group_usage", "flyq-schedules-")
"""`test_application_alerts.py` checks these series."""
ONLY_WITH_A_SLOW_BROKER = "flyq_cluster_broker_slow"
"""`tests/integration/cluster/test_slow_broker.py` checks the series."""
ONLY_WITH_OLD_RECORDS = "flyq_consumer_group_catching_up"
"""`tests/unit/broker/monitoring/groups/test_applications.py` checks the series."""
ONLY_WITH_A_PAUSE = "flyq_consumer_group_paused"
"""`tests/unit/broker/monitoring/groups/test_applications.py` checks the series."""
ONLY_WITH_A_STORE = ("flyq_remote_failed_requests_total", 'flyq_health_problems{code="remote-store"}')
"""`tests/integration/cli/test_tiered.py` checks these series."""
AT_WORK = ("RequestErrors", "PartitionErrors", "GroupWithoutMembers", "DeadLetters")
"""Alerts whose condition `work` and `prepare` make true."""
WITH_BROKERS = {
    2: ("TargetDown", "BrokersMissing", "PartitionsUnderReplicated", "PartitionsLeaderless", "PartitionsUnderMinIsr"),
    1: ("MetadataLeader", "HealthProblem"),
    0: ("ClusterDown", "ClusterUnreachable"),
}
"""Alerts whose condition becomes true when so many brokers are left."""
BY_TOPIC = 'partition=""'
"""Selects the series of `metrics_per = "topic"`."""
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


def selectors(expressions: Iterable[str]) -> list[str]:
    """The series that they read."""
    series = re.compile(r"(?<!:)\b(?:flyq_\w+|kafka_\w+|up\b)(?:\{[^}]*\})?")
    return sorted({one for text in expressions for one in series.findall(text)})


def split(expressions: Iterable[str], names: Iterable[str]) -> tuple[list[str], list[str]]:
    """Those that read one of these metrics, and the others."""
    reading = [one for one in expressions if any(name in one for name in names)]
    return reading, [one for one in expressions if one not in reading]


SELECTORS_BY_TOPIC, SELECTORS = split(selectors(CONDITIONS.values()), [BY_TOPIC])
QUERIES = [*(expression for queries in PANELS.values() for expression in queries), *SELECTORS]


@asynccontextmanager
async def running(cluster: ProcessCluster, port: int, *command: str) -> AsyncIterator[None]:
    """Run a `flyq` command that serves metrics at `port`."""
    arguments = "flyq", *command, "-b", cluster.bootstrap, "--listen", f"127.0.0.1:{port}"
    process = WarmProcess(arguments, environment(), cluster.directory / f"{command[0]}.log")
    try:
        yield
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def configured(cluster: ProcessCluster, exporter_port: int, ports_by_job: dict[str, int], directory: Path) -> Path:
    """The shipped files with other addresses, and seconds for minutes."""
    text = (CONFIGURATION / "prometheus.yml").read_text().replace("15s", "1s")
    for port, node in zip((7171, 7271, 7371), cluster.nodes.values(), strict=True):
        text = text.replace(f'"localhost:{port}"', f'"{node.address}"')
    text = text.replace('"localhost:9308"', f'"127.0.0.1:{exporter_port}"')
    for job, port in ports_by_job.items():
        text += f'  - job_name: {job}\n    static_configs: [{{targets: ["127.0.0.1:{port}"]}}]\n'
    assert '"localhost' not in text
    (directory / "alerts.yml").write_text(ALERTS)
    (directory / "prometheus.yml").write_text(text)
    return directory / "prometheus.yml"


async def prepare(client: Client) -> None:
    """Topics of all kinds, empty groups, a dead letter and a queue."""
    configs = {"index.secondary": "key", "cleanup.policy": "compact"}
    await client.admin.create_topics(
        {
            "orders": {"num_partitions": 3, "configs": configs},
            "orders.dlq": {},
            "alone": {"num_partitions": 3, "replication_factor": 1},
            "strict": {"configs": {"min.insync.replicas": 3}},
            "invoices": {"num_partitions": 6, "replication_factor": 2},
        }
    )
    await client.admin.reset_group_offsets("audit", {TopicPartition("orders", 0): 0})
    async with client.producer() as producer, client.worker("orders.dlq", group_id="triage") as worker:
        await producer.send_and_wait("orders.dlq", b"v", headers={"flyq-topic": b"orders"})
        await anext(aiter(worker))
        for number in range(600):
            await producer.send("invoices", b"v", partition=number % 6)
    # No broker holds or leads all of these partitions.
    invoices = [TopicPartition("invoices", partition) for partition in range(6)]
    await client.admin.delete_records(dict.fromkeys(invoices, 5))
    await client.admin.reset_group_offsets("billing", dict.fromkeys(invoices, 10))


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
                await client.admin.create_topics({"too-wide": {"replication_factor": 9}}, raise_errors=False)
                await client.admin.alter_cluster_configs({"no.such.key": 1})
            except FlyqError:
                await asyncio.sleep(0.05)


def replace_kafka_consumers(bootstrap: str, topic: str, protocol: str) -> None:
    """A second member joins a group, and the first leaves once both have partitions."""
    settings = {"bootstrap.servers": bootstrap, "group.id": protocol, "group.protocol": protocol, "log_level": 0}
    if protocol == "classic":
        settings["heartbeat.interval.ms"] = 100
    deadline = time.monotonic() + 60
    with ExitStack() as stack:
        members = []
        for _ in range(2):
            members.append(stack.enter_context(closing(Consumer(settings))))
            members[-1].subscribe([topic])
            while not all(member.assignment() for member in members):
                assert time.monotonic() < deadline, f"the group {protocol} did not settle"
                for member in members:
                    member.consume(1000, 0.05)


async def replace_consumers(client: Client, topic: str) -> None:
    async with client.consumer(topic, group_id="native") as old, client.consumer(topic, group_id="native") as new:
        await asyncio.gather(old.getmany(timeout_ms=100), new.getmany(timeout_ms=100))


async def deploy_consumers(cluster: ProcessCluster, topic: str) -> None:
    """Start and stop overlapping consumers: FlyQ's, and librdkafka's with both of Kafka's group protocols."""
    await asyncio.gather(
        replace_consumers(await cluster.client(), topic),
        *(
            asyncio.to_thread(replace_kafka_consumers, cluster.kafka_bootstrap, topic, protocol)
            for protocol in ("classic", "consumer")
        ),
    )


async def keep_deploying(cluster: ProcessCluster, seconds: float) -> None:
    """Every ten seconds, write to `orders` and deploy its consumers."""
    deadline = time.monotonic() + seconds
    client = await cluster.client()

    async def consume() -> None:
        async with client.consumer("orders", group_id="native") as consumer:
            while time.monotonic() < deadline:
                await consumer.getmany(timeout_ms=1000)

    async with client.producer() as producer, asyncio.TaskGroup() as tasks:
        tasks.create_task(consume())
        while time.monotonic() < deadline:
            await producer.send_many("orders", [(b"%d" % key, b"v") for key in range(20)])
            await asyncio.gather(deploy_consumers(cluster, "orders"), asyncio.sleep(10))


def discover(directory: Path, nodes: Iterable[Node]) -> None:
    """Make these brokers the only targets, as Kubernetes does with the pods that exist."""
    new = directory / "targets.new"
    new.write_text(json.dumps([{"targets": [node.address for node in nodes], "labels": {"cluster": "flyq"}}]))
    new.replace(directory / "targets.json")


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
        text = re.sub(r"targets: .+", "targets: []", text).replace("targets: []", f'targets: ["{address}"]', 1)
        (directory / "prometheus.yml").write_text(text)
        (directory / "alerts.yml").write_text(ALERTS)
        async with Prometheus(prometheus.prometheus, directory / "prometheus.yml", directory / "data") as server:
            yield server, address
    finally:
        await secure.broker.stop()


def test_the_configuration_passes_validation(prometheus: Programs) -> None:
    prometheus.check("check", "config", "--lint=all", "--lint-fatal", CONFIGURATION / "prometheus.yml")


async def check_series(server: Prometheus, cluster: ProcessCluster, exporter_port: int) -> None:
    """While clients work, every panel and alert has the series that it reads."""
    working = asyncio.create_task(work(await cluster.client()))
    try:
        wanted = [expression.replace("@", f"127.0.0.1:{exporter_port}") for expression in OF_KAFKA]
        wanted += [CONDITIONS[name] for name in AT_WORK]
        absent = [
            *ONLY_IN_TROUBLE,
            ONLY_AFTER_A_BACKUP,
            ONLY_WITH_OAUTH,
            ONLY_WITH_A_SLOW_BROKER,
            ONLY_WITH_OLD_RECORDS,
            ONLY_WITH_A_PAUSE,
            *ONLY_WITH_A_STORE,
            *ONLY_WITH_APPLICATIONS,
        ]
        await server.until(cluster, [*wanted, *split(QUERIES, absent)[1]])
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)


async def check_values(server: Prometheus, cluster: ProcessCluster, rows: int) -> None:
    """The panels and alerts show what `prepare` left in `invoices`. The table of lag has so many `rows` for it."""

    def of_invoices(title: str) -> str:
        [expression] = PANELS[title]
        return expression.replace('topic=~".*"', 'topic="invoices"').replace('group=~".*"', 'group="billing"')

    values = {
        of_invoices("groups: Lag"): 540,
        f"count(({of_invoices('groups: Partitions')}) == {540 // rows})": rows,
        of_invoices("topics: Offsets in the log"): 570,
        f"sum({of_invoices('topics: Leaders')})": 6,
        of_invoices("cluster: Brokers"): 3,
        of_invoices("cluster: Brokers missing"): 0,
        f"count({of_invoices('brokers: Uptime')})": 3,
        CONDITIONS["GroupWithoutMembers"].replace("{partition", '{group="billing",partition'): 540,
    }
    await server.until(cluster, [f"({expression}) == {value}" for expression, value in values.items()])


async def check_deploy(server: Prometheus, cluster: ProcessCluster) -> None:
    """Consumers replace each other. Their rebalances cause error codes, but none that the alerts count."""
    await deploy_consumers(cluster, "orders")
    await server.until(cluster, [f'flyq_requests_total{{error="{RebalanceInProgress.code}"}}'])
    [counted] = [one for one in selectors([CONDITIONS["RequestErrors"]]) if "error" in one]
    rows = await server.query(counted)
    found = {error_table().get(int(row["metric"]["error"])) for row in rows}
    # On a busy machine, brokers can be fenced or learn late of a new topic, and sessions can expire.
    when_busy = {OutcomeUnknown, UnknownTopic, UnknownMember, FencedMember}
    assert {error for error in found if not error.retriable} <= when_busy, rows


async def check_outage(server: Prometheus, cluster: ProcessCluster) -> None:
    """The brokers are killed one by one."""
    [live], [missing] = PANELS["cluster: Brokers"], PANELS["cluster: Brokers missing"]
    # On a busy machine, a scrape can exceed its second or a replica can lag, until the next scrape.
    await server.until_empty(cluster, [CONDITIONS[name] for names in WITH_BROKERS.values() for name in names])
    first = await cluster.leader("orders")
    for node, left in zip([first, *cluster.others(first)], (2, 1, 0), strict=True):
        await node.kill()
        wanted = [CONDITIONS[name] for name in WITH_BROKERS[left]]
        wanted += [f"{live} == {left}", f"{missing} == {3 - left}"]
        if left:
            in_trouble = split(QUERIES, [ONLY_IN_TROUBLE[left - 1]])[0]
            wanted += split(in_trouble, ONLY_WITH_A_STORE)[1]
        await server.until(cluster, wanted)


@pytest.mark.heavy
@pytest.mark.asyncio(loop_scope="module")
async def test_panels_and_alerts_follow_a_cluster(prometheus: Programs, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path / "cluster", shim=False, kafka=True)
    exporter_port, relay_port, worker_port = free_ports(3)
    config = configured(cluster, exporter_port, {"outbox": relay_port, "worker": worker_port}, tmp_path)
    database = str(open_outbox(f"sqlite:///{tmp_path}/db").url)
    # Prometheus starts first, because it waits five seconds before it looks for targets.
    async with (
        Prometheus(prometheus.prometheus, config, tmp_path / "data") as server,
        cluster,
        running(cluster, relay_port, "outbox", "relay", "--database-url", database),
        running(cluster, exporter_port, "exporter", "--interval", "1s"),
    ):
        await prepare(await cluster.client())
        await check_deploy(server, cluster)
        for node in cluster.nodes.values():
            await connect_unauthenticated(node)
        async with running(cluster, worker_port, "worker", "builtins:id", "--topic", "strict", "--group", "idle"):
            await check_series(server, cluster, exporter_port)
        await check_pages(cluster, exporter_port, prometheus.promtool)
        await check_values(server, cluster, rows=6)
        assert not await server.query(RESTART_AGE)
        await check_outage(server, cluster)

        cluster.settings["FLYQ_TELEMETRY__METRICS_PER"] = "topic"
        await cluster.start()
        await check_values(server, cluster, rows=1)
        of_pauses, others = split(SELECTORS_BY_TOPIC, [ONLY_WITH_A_PAUSE])
        await server.until(cluster, [RESTART_AGE, *others])
        await (await cluster.client()).admin.pause_group("billing", reason="a test")
        await server.until(cluster, of_pauses)


@pytest.mark.heavy
@pytest.mark.asyncio(loop_scope="module")
async def test_only_an_outage_fires_an_alert(prometheus: Programs, tmp_path: Path) -> None:
    """The shipped durations pass in real time: brokers restart and consumers are deployed for over ten minutes."""
    cluster = ProcessCluster(tmp_path / "cluster", shim=False, kafka=True)
    job = {"job_name": "flyq", "file_sd_configs": [{"files": [str(tmp_path / "targets.json")]}]}
    intervals = {"scrape_interval": "15s", "evaluation_interval": "15s"}
    config = {"global": intervals, "rule_files": [str(RULES)], "scrape_configs": [job]}
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    discover(tmp_path, cluster.nodes.values())
    # These describe the machine, which other tests may be using.
    others = 'alertname!~"Flyq(DiskLow|ProduceSlow|FsyncSlow|EventLoopLag)"'
    fired = f'last_over_time(ALERTS{{alertstate="firing",{others}}}[1h])'
    async with Prometheus(prometheus.prometheus, tmp_path / "prometheus.yml", tmp_path / "data") as server, cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 6}})
        await server.until(cluster, ["count(flyq_raft_voters) == 3"])
        for node in cluster.nodes.values():
            await cluster.make_raft_leader(node)
            assert await node.stop() == 0
            discover(tmp_path, cluster.others(node))
            await keep_deploying(cluster, seconds=120)
            await node.start()
            discover(tmp_path, cluster.nodes.values())
            await cluster.in_sync()
        await keep_deploying(cluster, seconds=330)
        assert not await server.query(fired)

        discover(tmp_path, [])
        critical = 'ALERTS{alertname="FlyqClusterDown",alertstate="firing",severity="critical"}'
        await cluster.until(lambda: server.query(critical), "the vanished cluster is a critical alert", 300)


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
