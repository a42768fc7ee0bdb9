"""The files in deploy/, run in real containers.

The image builds and runs unprivileged, and the compose file starts a three-broker cluster. The demo job does not lose,
duplicate or reorder records when a container fails.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import confluent_kafka
import pytest
from testcontainers.core.config import ConnectionMode
from testcontainers.core.docker_client import DockerClient

from flyq import connect
from flyq.app.config import load_settings
from flyq.cli.demo import __main__
from flyq.cli.demo.files import source_files
from flyq.testing.container import FlyqContainer
from tests.support.cli.source_tree import source_tree
from tests.support.commands import environment
from tests.support.deployment.compose_cluster import DEPLOY, FAULTS, Compose, ComposeCluster
from tests.support.deployment.distributions import distributions
from tests.support.deployment.docker_engine import DockerEngine, require_engine
from tests.support.deployment.docker_image import IMAGE, build_image, provide_image

pytestmark = pytest.mark.privileged

LOOK = """
import json, pathlib
status = dict(line.split(":\\t", 1) for line in pathlib.Path("/proc/1/status").read_text().splitlines())
try:
    pathlib.Path("/opt/flyq/new").touch()
except OSError as error:
    refused = error.strerror
print(json.dumps([status["Uid"].split()[0], int(status["CapBnd"], 16), status["NoNewPrivs"], refused]))
"""


class Deployed(NamedTuple):
    """A cluster that runs; the tests' thread is in its network."""

    compose: Compose
    client_file: Path
    engine: DockerEngine

    def cluster(self, *faults: str) -> ComposeCluster:
        return ComposeCluster(self.client_file, faults)


@pytest.fixture(scope="module")
def deployed(tmp_path_factory: pytest.TempPathFactory, build_once) -> Iterator[Deployed]:
    directory = tmp_path_factory.mktemp("client")
    require_engine()
    with DockerEngine(build_once) as engine, pytest.MonkeyPatch.context() as patch:
        for name, value in {**engine.environment, "FLYQ_CLIENT": str(directory)}.items():
            patch.setenv(name, value)
        provide_image(engine, build_once)
        with engine.entered():
            compose = Compose(DEPLOY, wait=False)
            made = compose.run_init()
            assert (made.returncode, made.stdout) == (0, "the cluster was created\n"), made.stderr
            compose.start()
            yield Deployed(compose, directory / "client.toml", engine)


def run(deployed: Deployed, *arguments: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """A command, as docs/operations/deploy.md says."""
    command = [sys.executable, "-m", "flyq", *arguments, "--config", str(deployed.client_file)]
    return subprocess.run(command, env=environment(), input=data, capture_output=True, check=False, timeout=60)


def flyq(deployed: Deployed, *arguments: str, data: bytes = b"") -> bytes:
    """What a command prints that succeeds."""
    done = run(deployed, *arguments, data=data)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout


def until_healthy(deployed: Deployed) -> subprocess.CompletedProcess[bytes]:
    """One broker serves before the last has joined; 30 s for that one."""
    deadline = time.monotonic() + 30
    while (done := run(deployed, "admin", "cluster", "health")).returncode and time.monotonic() < deadline:
        pass
    return done


async def test_the_cluster_serves_and_is_initialized_only_once(deployed: Deployed) -> None:
    async with deployed.cluster():
        pass
    found = until_healthy(deployed)
    assert (found.returncode, found.stdout) == (0, b"healthy\n"), found.stdout.decode()
    lines = b"".join(b"%d\n" % number for number in range(1000))
    flyq(deployed, "produce", "numbers", "--create-topic", data=lines)
    assert flyq(deployed, "consume", "numbers", "-o", "start", "-e") == lines
    again = deployed.compose.run_init()
    assert again.returncode == 1
    assert "node 1 is already configured; nothing was changed" in again.stderr.splitlines()


def test_a_kafka_client_reaches_every_broker(deployed: Deployed) -> None:
    assert until_healthy(deployed).returncode == 0
    flyq(deployed, "admin", "topics", "create", "from-kafka", "-p", "3")
    access = load_settings(str(deployed.client_file), {}, {}).section("client")
    settings = {
        "bootstrap.servers": "localhost:9092",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": access.authority,
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": access.user,
        "sasl.password": access.password,
        "enable.idempotence": True,
    }
    with confluent_kafka.Producer(settings) as producer:
        for partition in range(3):
            producer.produce("from-kafka", b"v", partition=partition)
        assert producer.flush(60) == 0
    assert flyq(deployed, "consume", "from-kafka", "-o", "start", "-e") == b"v\n" * 3


async def test_the_health_check_works_with_tls(deployed: Deployed) -> None:
    async with deployed.cluster() as cluster, asyncio.timeout(60):
        while (health := cluster.container(2).attrs["State"]["Health"])["Status"] != "healthy":
            assert health["Status"] == "starting", health
            await asyncio.sleep(0.2)


def test_the_ca_key_is_kept_private(deployed: Deployed) -> None:
    assert deployed.client_file.with_name("authority.key").stat().st_mode & 0o777 == 0o600


async def test_a_broker_is_unprivileged_and_writes_only_to_its_volume(deployed: Deployed) -> None:
    async with deployed.cluster() as cluster:
        code, output = cluster.container(1).exec_run(["python3", "-c", LOOK])
    assert (code, json.loads(output)) == (0, ["10001", 0, "1", "Read-only file system"])


@pytest.mark.heavy
@pytest.mark.parametrize("faults", [("killed", "paused"), ("disconnected", "restarted")], ids="-".join)
async def test_the_demo_job_survives_container_faults(
    faults: tuple[str, str], deployed: Deployed, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The first while it produces, the second while it consumes."""
    source_tree(tmp_path, 500, lines=200)
    files = list(source_files(str(tmp_path)))
    async with deployed.cluster(*faults) as cluster:
        assert await __main__.round_trip(cluster, files) == 0
        async with cluster.connect("test") as client:
            await client.admin.delete_topics([__main__.TOPIC])
    out = capfd.readouterr().out
    assert "records missing: 0, duplicates: 0, out of order: 0\n" in out
    assert [name for name in FAULTS if f" is {name}\n" in out] == [*faults]


@pytest.mark.usefixtures("deployed")  # for its engine and image
async def test_the_testcontainers_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("testcontainers.core.config.testcontainers_config.tc_host_override", "127.0.0.1")
    monkeypatch.setattr(DockerClient, "get_connection_mode", lambda _: ConnectionMode.docker_host)
    with FlyqContainer(IMAGE, {"kafka.num_partitions": 2}) as container:
        with confluent_kafka.Producer({"bootstrap.servers": container.kafka_bootstrap_servers}) as producer:
            producer.produce("t", b"v", b"k", partition=1)
            assert producer.flush(30) == 0
        async with (
            asyncio.timeout(30),
            connect(container.bootstrap_servers) as client,
            client.consumer("t", auto_offset_reset="earliest") as consumer,
        ):
            record = await consumer.getone()
    assert (record.partition, record.key, record.value) == (1, b"k", b"v")


async def test_graceful_shutdown_with_one_broker_missing(deployed: Deployed) -> None:
    """DNS lookups of a stopped container's name fail: that delayed the stop of the others until they were
    killed."""
    async with deployed.cluster() as cluster:
        await asyncio.to_thread(cluster.container(3).stop)
        await cluster.fenced(3)
        await asyncio.to_thread(deployed.compose.stop, down=False)
        # A broker that outlasts the grace period is killed and exits with 137.
        assert [cluster.container(number).wait()["StatusCode"] for number in cluster.ids] == [0, 0, 0]


@pytest.mark.interpreted
@pytest.mark.heavy
def test_an_image_installs_the_released_wheel(deployed: Deployed, build_once, tmp_path: Path) -> None:
    """The base image has no compiler, so only that wheel can supply the accelerator."""

    def python(image: str, code: str) -> str:
        options = "--rm", "--network=none", "--entrypoint=python"
        return deployed.engine.docker("run", *options, image, "-c", code).stdout.strip()

    if python(IMAGE, "import sys; print(sys.version_info[:2])") != str(sys.version_info[:2]):
        pytest.skip("the wheel is built for another Python than Debian's")
    shutil.copytree(distributions(build_once), tmp_path / "dist")
    build_image(deployed.engine, tmp_path, "--build-arg=DIST=dist", tag="released")
    code = "from flyq.host.accelerator import ENABLED; print(ENABLED)"
    assert (python(IMAGE, code), python("released", code)) == ("False", "True")
