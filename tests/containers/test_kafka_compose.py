"""The image in place of Kafka's, in a real Docker engine: a compose file for Kafka, and the manual's examples."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka
import pytest

from tests.support.commands import ROOT
from tests.support.docker_engine import DockerEngine, require_engine
from tests.support.docker_image import IMAGE, provide_image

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
    with DockerEngine() as engine:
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


@pytest.mark.before_release
def test_a_compose_file_for_kafka_needs_only_the_image_changed(engine: DockerEngine, tmp_path: Path) -> None:
    text = FOR_KAFKA.replace("confluentinc/cp-kafka:7.9.0", IMAGE).replace("PACKAGES", sysconfig.get_path("purelib"))
    (tmp_path / "compose.yaml").write_text(text)
    (tmp_path / "application.py").write_text(APPLICATION)
    (tmp_path / "application.py").chmod(0o644)
    output = shell(engine, tmp_path, "docker-compose run --rm -T application")
    assert output.splitlines()[-1] == "b'from a container' b'from a container'"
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
            ("--env=KAFKA_LISTENERS=PLAINTEXT://:9092", "--tmpfs=/var/lib/kafka/data:mode=755"),
            "user id 10001 cannot write to /var/lib/kafka/data",
        ),
    ],
    ids=["no variables", "unwritable volume"],
)
def test_a_container_that_cannot_start_says_why(engine: DockerEngine, options: tuple[str, ...], cause: str) -> None:
    done = engine.docker("run", "--rm", "--network=none", *options, IMAGE, check=False, timeout=120)
    assert done.returncode != 0
    assert cause in done.stderr
