"""Testcontainers' Kafka modules for Java and Go start the image. `test_kafka_image.py` covers the one for Python."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.systems.kafka import VERSION
from bench.systems.programs import built, maven_jars, need_program
from tests.support.deployment.docker_engine import DockerEngine, require_engine
from tests.support.deployment.docker_image import IMAGE, VERSIONED, provide_image

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

SOURCES = Path(__file__).with_name("modules")
JARS = (("org.testcontainers", "testcontainers-kafka", "2.0.5"), ("org.apache.kafka", "kafka-clients", VERSION))


@pytest.fixture(scope="module")
def engine(build_once) -> Iterator[DockerEngine]:
    require_engine()
    with DockerEngine(build_once) as engine:
        provide_image(engine, build_once)
        yield engine


def run(engine: DockerEngine, home: Path, *command: str | Path) -> list[str]:
    """Return a program's lines. The libraries try other engines if this one fails, so /run and the home are empty."""
    hiding = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$@"', "sh"]
    with engine.entered() as variables:
        env = {**variables, "HOME": str(home), "TESTCONTAINERS_HOST_OVERRIDE": "localhost"}
        done = subprocess.run([*hiding, *command], env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def test_java(engine: DockerEngine, tmp_path: Path) -> None:
    jars = ":".join(f"{maven_jars(*artifact)}/*" for artifact in JARS)
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", f"-Duser.home={tmp_path}", "-cp", jars]
    java = need_program("java", "openjdk-17-jdk-headless")
    assert run(engine, tmp_path, java, *options, SOURCES / "java/Modules.java", VERSIONED) == [
        "KafkaContainer",
        "ConfluentKafkaContainer",
        "deprecated, ZooKeeper",
        "deprecated, KRaft",
    ]


def test_go(engine: DockerEngine, tmp_path: Path) -> None:
    directory = built("testcontainers-go", SOURCES / "go", [need_program("go", "golang-go"), "build", "-o", "module"])
    assert run(engine, tmp_path, directory / "module", IMAGE)[-1] == "from Go"
