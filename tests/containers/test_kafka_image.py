"""The image in place of Kafka's, in a real Docker engine: compose files, start scripts and Testcontainers."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka
import pytest
from testcontainers.community.kafka import KafkaContainer
from testcontainers.core.config import ConnectionMode, testcontainers_config

from flyq.version import __version__
from tests.support.commands import ROOT
from tests.support.deployment.distributions import SITE_PACKAGES
from tests.support.deployment.docker_engine import DockerEngine, require_engine
from tests.support.deployment.docker_image import IMAGE, VERSIONED, provide_image

pytestmark = pytest.mark.privileged

MANUAL = (ROOT / "docs/guides/containers.md").read_text()
FOR_KAFKA = """
services:
  broker:
    image: confluentinc/cp-kafka:7.9.0
    hostname: broker
    ports: ["127.0.0.1:19092:9092"]
    volumes: ["records:/var/lib/kafka/data"]
    environment:
      CLUSTER_ID: MDEyMzQ1Njc4OWFiY2RlZg
      KAFKA_NODE_ID: 3
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 3@broker:29093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: DOCKER://broker:29092,CONTROLLER://broker:29093,HOST://0.0.0.0:9092
      KAFKA_ADVERTISED_LISTENERS: DOCKER://broker:29092,HOST://localhost:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTROLLER:PLAINTEXT,DOCKER:PLAINTEXT,HOST:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: DOCKER
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_NUM_PARTITIONS: 2
  application:
    image: flyq
    depends_on:
      broker: {condition: service_healthy}
    entrypoint: [python, /application.py]
    volumes: ["./application.py:/application.py:ro", "PACKAGES/kafka:/kafka:ro"]
volumes:
  records:
"""
WITH_SCRIPTS = """
services:
  broker:
    image: confluentinc/cp-kafka:7.9.0
    environment:
      CLUSTER_ID: MDEyMzQ1Njc4OWFiY2RlZg
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@broker:29093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:29092,CONTROLLER://:29093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://broker:29092
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
    healthcheck:
      test: nc -z localhost 29092 && kafka-topics --bootstrap-server localhost:29092 --list
      interval: 1s
      timeout: 60s
      retries: 120
  topics:
    image: confluentinc/cp-kafka:7.9.0
    depends_on:
      broker: {condition: service_healthy}
    command: >
      bash -c "cub kafka-ready -b broker:29092 1 60 &&
      kafka-topics --bootstrap-server broker:29092 --create --if-not-exists --topic orders --partitions 2"
  application:
    image: flyq
    depends_on:
      topics: {condition: service_completed_successfully}
    entrypoint: [python, /application.py]
    volumes: ["./application.py:/application.py:ro", "PACKAGES/kafka:/kafka:ro"]
"""
APPLICATION = """
import flyq, kafka

producer = kafka.KafkaProducer(bootstrap_servers="broker:29092")
producer.send("orders", b"from a container", partition=1).get(60)
producer.close()
consumer = kafka.KafkaConsumer("orders", bootstrap_servers="broker:29092", auto_offset_reset="earliest")
with flyq.sync.connect("broker:7171") as client, client.consumer("orders", auto_offset_reset="earliest") as native:
    print(next(consumer).value, native.getone().value)
consumer.close()
"""


@pytest.fixture(scope="module")
def engine(build_once) -> Iterator[DockerEngine]:
    require_engine()
    with DockerEngine(build_once) as engine:
        provide_image(engine, build_once)
        with engine.entered():
            yield engine


def shell(engine: DockerEngine, directory: Path, script: str) -> str:
    env = os.environ | engine.environment | {"COMPOSE_PROJECT_NAME": directory.name}
    done = subprocess.run(["sh", "-ec", script], cwd=directory, env=env, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def read(address: str, topic: str, count: int) -> list[bytes]:
    settings = {"bootstrap.servers": address, "group.id": "host", "auto.offset.reset": "earliest"}
    with confluent_kafka.Consumer(settings | {"enable.auto.commit": False}) as consumer:
        consumer.subscribe([topic])
        return sorted(record.value() for record in consumer.consume(count, 60))


def write(address: str, topic: str, value: bytes) -> None:
    with confluent_kafka.Producer({"bootstrap.servers": address}) as producer:
        producer.produce(topic, value)
        assert producer.flush(60) == 0


def run_application(engine: DockerEngine, directory: Path, compose_file: str) -> None:
    text = compose_file.replace("confluentinc/cp-kafka:7.9.0", IMAGE).replace("PACKAGES", str(SITE_PACKAGES))
    (directory / "compose.yaml").write_text(text)
    (directory / "application.py").write_text(APPLICATION)
    (directory / "application.py").chmod(0o644)
    output = shell(engine, directory, "docker-compose run --rm -T application")
    assert output.splitlines()[-1] == "b'from a container' b'from a container'"


@pytest.mark.extended
def test_a_health_check_and_an_init_container_need_only_the_image_changed(engine: DockerEngine, tmp_path: Path) -> None:
    run_application(engine, tmp_path, WITH_SCRIPTS)
    shell(engine, tmp_path, "docker-compose kill")


@pytest.mark.heavy
def test_a_compose_file_for_kafka_needs_only_the_image_changed(engine: DockerEngine, tmp_path: Path) -> None:
    run_application(engine, tmp_path, FOR_KAFKA)
    write("localhost:19092", "orders", b"from the host")
    log = shell(engine, tmp_path, "docker-compose logs broker; docker-compose down; docker-compose up -d broker")
    assert "Data is stored in /var/lib/kafka/data" in log
    assert "flyq: warning" not in log
    assert read("localhost:19092", "orders", 2) == [b"from a container", b"from the host"]
    shell(engine, tmp_path, "docker-compose kill")


def test_the_manuals_examples(engine: DockerEngine, tmp_path: Path) -> None:
    [service] = re.findall(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)
    show, job = re.findall(r"```sh\n(.*?)```", MANUAL, re.DOTALL)
    (tmp_path / "compose.yaml").write_text(service)
    shell(engine, tmp_path, "docker-compose up -d")
    write("localhost:9092", "orders", b"v")
    rows = shell(
        engine, tmp_path, f"{show.strip().replace('docker compose exec', 'docker-compose exec -T')} --format json"
    )
    assert {row["key"]: row["value"] for row in json.loads(rows)["settings"]}["kafka.advertise"] == "kafka:29092"
    shell(engine, tmp_path, f"docker-compose kill\n{job}")
    write("localhost:9092", "created", b"v")
    engine.docker("rm", "--force", "kafka")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ((), "there is no /var/lib/flyq/flyq.toml, and no variable declares a listener"),
        (
            ("--env=KAFKA_LISTENERS=PLAINTEXT://:9092", "--volume=unwritable:/var/lib/kafka/data:ro"),
            "user id 10001 cannot write to /var/lib/kafka/data",
        ),
    ],
    ids=["no variables", "unwritable volume"],
)
def test_a_container_that_cannot_start_says_why(engine: DockerEngine, options: tuple[str, ...], cause: str) -> None:
    done = engine.docker("run", "--rm", "--network=none", *options, IMAGE, check=False, timeout=120)
    assert done.returncode != 0
    assert cause in done.stderr


@contextlib.contextmanager
def kafka_container(kraft: bool) -> Iterator[KafkaContainer]:
    """With any image, the library can run its start script while that is still empty. The container then exits."""
    for _ in range(3):
        container = KafkaContainer(VERSIONED).with_kraft() if kraft else KafkaContainer(IMAGE)
        with contextlib.ExitStack() as stack:
            stack.callback(container.stop)
            try:
                container.start(timeout=240)
            except RuntimeError as error:
                logs = container.get_logs()
                assert "exit code: 0" in str(error) and logs == (b"", b""), logs
                continue
            yield container
            return
    pytest.fail("the container keeps exiting without output")


@pytest.mark.parametrize("kraft", [False, True], ids=["ZooKeeper", "KRaft"])
def test_the_kafka_module_of_testcontainers(engine: DockerEngine, monkeypatch: pytest.MonkeyPatch, kraft: bool) -> None:
    for name, value in engine.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(testcontainers_config, "tc_properties", {})  # They may name another engine.
    monkeypatch.setattr(testcontainers_config, "tc_host_override", "127.0.0.1")
    monkeypatch.setattr(testcontainers_config, "connection_mode_override", ConnectionMode.docker_host)
    with kafka_container(kraft) as container:
        log = b"".join(container.get_logs()).decode()
        assert "FlyQ is ready" in log
        assert not re.search("flyq: warning|Permission denied|command not found", log), log
        write(container.get_bootstrap_server(), "orders", b"v")
        assert read(container.get_bootstrap_server(), "orders", 1) == [b"v"]


EDITS_A_HOOK = "sed -i /zk-ready/d $0/ensure && echo 'echo edited' >>$0/ensure && $0/run KAFKA_NUM_PARTITIONS=2"


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize(
    ("command", "output"),
    [
        ((), ""),
        (("sh", "-c", EDITS_A_HOOK, "/etc/confluent/docker"), "edited\n"),
        (("/etc/kafka/docker/run",), ""),
        (("/entrypoint.sh", "/run.sh"), ""),
        (("start-kafka.sh",), ""),
    ],
    ids=["default", "Confluent", "Apache", "Bitnami", "wurstmeister"],
)
def test_any_user_starts_the_broker_and_sigterm_stops_it(
    engine: DockerEngine, command: tuple[str, ...], output: str
) -> None:
    volume = ["--volume=/var/lib/kafka/data"] if command else []
    options = ["--network=none", "--user=1234:1234", "--env=KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://localhost:9092"]
    name = engine.docker("run", "--detach", *options, *volume, IMAGE, *command).stdout.strip()
    while "FlyQ is ready" not in (logs := engine.docker("logs", name)).stderr:
        assert engine.docker("inspect", "--format={{.State.Running}}", name).stdout == "true\n", logs
        time.sleep(0.2)
    assert logs.stdout == output
    engine.docker("stop", "--time=240", name)
    assert engine.docker("wait", name).stdout == "0\n"


ENTRY_POINT = """
ln -s /bin/echo /tmp/tail; PATH=/tmp:$PATH
entry() { /opt/flyq/entrypoint "$@" 2>&1 | head -n 1; }
entry --version
entry tail --help
entry head --version | cut -d' ' -f1-3
entry help | grep -c 'flyq: error: unknown command'
entry tail -f /dev/null
env odd-name=kept /opt/flyq/entrypoint printenv odd-name
false &>/dev/null || echo -e 'as in\\tbash'
echo 'as in\\tdash'
"""


def test_the_entry_point_prefers_flyqs_commands_to_programs(engine: DockerEngine) -> None:
    done = engine.docker("run", "--rm", "--network=none", IMAGE, "sh", "-c", ENTRY_POINT, timeout=240)
    version, usage, *others = done.stdout.splitlines()
    assert version == f"flyq {__version__}"
    assert usage.startswith("Usage: flyq tail")
    assert others == ["head (GNU coreutils)", "1", "-f /dev/null", "kept", "as in\tbash", "as in\tdash"]


def test_a_container_is_unhealthy_until_its_script_starts_the_broker(engine: DockerEngine) -> None:
    script = "python -IS /opt/flyq/healthcheck.py; exit; /etc/confluent/docker/run"
    done = engine.docker("run", "--rm", "--network=none", IMAGE, "sh", "-c", script, check=False, timeout=240)
    assert (done.returncode, done.stderr) == (1, "a shell has yet to start the broker\n")
