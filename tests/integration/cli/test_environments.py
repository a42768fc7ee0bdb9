"""Brokers that take their settings from variables, and the image's health check, as processes on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import flyq
from deploy import healthcheck
from flyq.broker import initial_topics, lifecycle
from flyq.host.ports import reserved_ports
from flyq.kafka.tables.metadata import MetadataRequest
from flyq.model.errors import InvalidPartitions
from flyq.model.messages.core import NewTopic
from tests.support.commands import START_SECONDS, environment, read_line, start, stop
from tests.support.kafka.listener import kafka_broker, raw_client

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def running(*arguments: str, cwd: Path, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    with start(*arguments, env=environment(**variables), cwd=cwd) as process:
        try:
            yield process
        finally:
            process.kill()


async def first_metadata(port: int, process: subprocess.Popen[bytes], host: str = "127.0.0.1"):
    """Connect in a loop, as a client that starts before its broker does."""
    async with asyncio.timeout(START_SECONDS):
        while process.poll() is None:
            with contextlib.suppress(OSError, EOFError):
                async with raw_client(f"{host}:{port}") as client:
                    return await client.call(MetadataRequest(None))
            await asyncio.sleep(0.005)
    raise AssertionError(process.communicate()[1].decode())


async def status(port: int, host: str) -> int:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET /readyz HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    response = await reader.read()
    writer.close()
    return int(response.split()[1])


def partition_counts(metadata) -> dict[str, int]:
    return {topic.name: len(topic.partitions) for topic in metadata.topics if not topic.is_internal}


async def test_a_broker_from_kafkas_variables(tmp_path: Path) -> None:
    with reserved_ports(3) as (native, inside, outside):
        variables = {
            "KAFKA_BROKER_ID": "4",
            "KAFKA_LISTENERS": f"INSIDE://kafka:{inside}, HOST://:{outside}",
            "KAFKA_ADVERTISED_LISTENERS": "INSIDE://kafka:29092, HOST://localhost:9092",
            "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "INSIDE:PLAINTEXT,HOST:PLAINTEXT",
            "KAFKA_LOG_DIRS": str(tmp_path / "logs"),
            "KAFKA_NUM_IO_THREADS": "8",
            "FLYQ_LISTEN__HOST": "127.0.0.1",
            "FLYQ_LISTEN__PORT": str(native),
        }
        command = "serve", "--kafka-environment"
        with running(*command, cwd=tmp_path, **variables, KAFKA_CREATE_TOPICS="a:3:1,b:1:1:compact") as process:
            for port, address in ((outside, ("localhost", 9092)), (inside, ("kafka", 29092))):
                metadata = await first_metadata(port, process)
                assert [(one.node_id, one.host, one.port) for one in metadata.brokers] == [(4, *address)]
                assert partition_counts(metadata) == {"a": 3, "b": 1}
            assert [await status(native, f"{name}:7171") for name in ("kafka", "other")] == [200, 403]
            assert healthcheck.check([f"/proc/{process.pid}"]) == ""
            code, _, log = stop(process)
        assert code == 0
        for line in (
            "have no effect: KAFKA_NUM_IO_THREADS;",
            f"Data is stored in {tmp_path}/logs\n",
            f"Listener INSIDE on port {inside} advertises kafka:29092: for clients that can reach kafka\n",
            "advertises localhost:9092: for the host, if it publishes port 9092; not other containers\n",
        ):
            assert line in log.decode()
        for awaited in ("[KafkaServer id=4] started", "Kafka Server started", "Transitioning from RECOVERY to RUNNING"):
            assert log.decode().index(awaited) > log.decode().index("FlyQ is ready")

        with running(*command, cwd=tmp_path, **variables, KAFKA_CREATE_TOPICS="a:5:1,b:1:1:delete,c:2:1") as process:
            assert partition_counts(await first_metadata(inside, process)) == {"a": 3, "b": 1, "c": 2}
            async with flyq.connect(f"127.0.0.1:{native}") as client:
                assert (await client.admin.describe_topics(["b"]))["b"].configs["cleanup.policy"].value == "compact"


def test_only_the_option_reads_kafkas_variables(tmp_path: Path) -> None:
    def origin(*options: str) -> str:
        arguments = "config", "show", "--format", "json", *options
        with running(*arguments, cwd=tmp_path, KAFKA_LISTENERS="PLAINTEXT://:9092") as process:
            rows = json.loads(process.communicate(timeout=START_SECONDS)[0])["settings"]
        return next(row["origin"] for row in rows if row["key"] == "kafka.port")

    assert (origin(), origin("--kafka-environment")) == ("default", "environment KAFKA_LISTENERS")


async def test_a_broker_is_not_ready_until_its_topics_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create, seen = lifecycle.create_initial_topics, []

    async def observe(*arguments) -> None:
        async with raw_client(broker.kafka_address) as client:
            seen.extend([await asyncio.to_thread(healthcheck.probe, {"port": broker.port}), await client.is_closed()])
        await create(*arguments)

    monkeypatch.setattr(lifecycle, "create_initial_topics", observe)
    broker = kafka_broker(tmp_path)
    broker.initial_topics = [NewTopic("a", 2), NewTopic("a", 3), NewTopic("b", 10**6)]
    with pytest.raises(InvalidPartitions, match="topic b cannot be created at startup"):
        await broker.start()
    assert (json.loads(seen[0])["status"], seen[1]) == ("unhealthy", True)


async def test_topics_beyond_the_limit_are_refused_before_any_is_created(tmp_path: Path, monkeypatch) -> None:
    async def partitions_after_start(*topics: NewTopic) -> int:
        broker = kafka_broker(tmp_path)
        broker.initial_topics = topics
        async with broker:
            return broker.core.image.partition_count

    existing = await partitions_after_start(NewTopic("a", 2))
    monkeypatch.setattr(initial_topics, "MAX_PARTITIONS_PER_CLUSTER", existing + 2)
    with pytest.raises(InvalidPartitions, match=r"topic c cannot be created .* no topic was created"):
        await partitions_after_start(NewTopic("b", 2), NewTopic("c", 1))
    assert await partitions_after_start(NewTopic("a", 2), NewTopic("d", 2)) == existing + 2


async def test_a_loopback_listener_is_closed_on_other_addresses(tmp_path: Path) -> None:
    with reserved_ports(2) as (native, port):
        variables = {"KAFKA_LISTENERS": f"PLAINTEXT://127.0.0.2:{port}", "FLYQ_LISTEN__PORT": str(native)}
        with running("serve", "--kafka-environment", "--data-dir=data", cwd=tmp_path, **variables) as process:
            [broker] = (await first_metadata(port, process, "127.0.0.2")).brokers
            assert (broker.host, broker.port) == ("127.0.0.2", port)
            assert healthcheck.check([f"/proc/{process.pid}"]) == ""
            for closed in (port, native):
                with pytest.raises(ConnectionRefusedError):
                    await asyncio.open_connection("127.0.0.3", closed)
            assert b"it binds only 127.0.0.2" in stop(process)[2]


def test_dev_and_a_program_take_flyq_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    of_another_broker = {"FLYQ_BROKER__DATA_DIR": "real", "FLYQ_CLUSTER__BROKERS": "1@127.0.0.1:1:2"}
    variables = {"FLYQ_LOG__RETENTION_MS": "90d", "FLYQ_LISTEN__PORT": "1", **of_another_broker}
    (tmp_path / "real").mkdir()
    with running("dev", "--port", "0", "-t", "orders", cwd=tmp_path, **variables) as process:
        monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", address := read_line(process.stdout).split()[-1].decode())
        assert not address.endswith(":1")
        with flyq.sync.connect(**flyq.connection_settings()) as client:
            configs = client.admin.describe_topics(["orders"])["orders"].configs
        assert configs["retention.ms"].value == str(90 * 86_400_000)
        code, _, log = stop(process)
    assert code == 0
    assert f"ignoring {', '.join(of_another_broker)}:" in log.decode()
    with running("dev", "--port", "0", "--reset", "-y", cwd=tmp_path, **variables) as process:
        assert b"--reset needs --data-dir" in process.communicate(timeout=START_SECONDS)[1]
    assert list((tmp_path / "real").iterdir()) == []


@pytest.mark.parametrize(
    ("command", "variables", "expected"),
    [
        ("python /opt/flyq/bin/flyq serve -c flyq.toml", "", {"port": 1, "certificate": "node.pem"}),
        (
            "python -m flyq serve --port=3",
            "FLYQ_CONFIG=flyq.toml FLYQ_LISTEN__PORT=2",
            {"port": "3", "certificate": "node.pem"},
        ),
        ("flyq dev --kafka-port 9", "FLYQ_CONFIG=flyq.toml FLYQ_LISTEN__HOST=::1", {"host": "::1"}),
        ("sh -c sleep_1;_flyq_serve", "", "a shell has yet to start the broker"),
        ("flyq worker billing:serve", "", ""),
        ("flyq kubernetes serve", "", ""),
    ],
)
def test_the_health_check_finds_the_broker(tmp_path: Path, monkeypatch, command: str, variables: str, expected) -> None:
    (tmp_path / "cmdline").write_text("\0".join(word.replace("_", " ") for word in command.split()))
    (tmp_path / "environ").write_text("\0".join(["HOME=/", *variables.split()]))
    (tmp_path / "cwd").mkdir()
    (tmp_path / "cwd/flyq.toml").write_text('[listen]\nport = 1\ncertificate = "node.pem"\n', "utf-8-sig")
    monkeypatch.setattr(healthcheck, "probe", lambda section: section)
    assert healthcheck.check([str(tmp_path / "exited"), str(tmp_path)]) == expected
