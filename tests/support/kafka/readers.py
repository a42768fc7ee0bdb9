"""The commands of the readers in `tests/kafka_compat`, built without the other scenarios to save time."""

from __future__ import annotations

import sys
from pathlib import Path

from bench.systems.kafka import VERSION
from bench.systems.programs import built, maven_jars, need_program

_SOURCES = Path(__file__).parents[2] / "kafka_compat"
_PYTHON = sys.executable, "-P", str(_SOURCES / "python/read.py")


def librdkafka_reader() -> list[str]:
    return [*_PYTHON, "confluent-kafka"]


def kafka_python_reader() -> list[str]:
    return [*_PYTHON, "kafka-python"]


def aiokafka_reader() -> list[str]:
    return [*_PYTHON, "aiokafka"]


def java_reader() -> list[str]:
    return java_program("Read")


def java_program(main: str) -> list[str]:
    compiler, runtime = (need_program(name, "openjdk-17-jdk-headless") for name in ("javac", "java"))
    jars = f"{maven_jars('org.apache.kafka', 'kafka-clients', VERSION)}/*"
    classes = built(f"java-{main.lower()}", _SOURCES / "java", [compiler, "-cp", jars, f"{main}.java", "Scenario.java"])
    return [runtime, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{classes}:{jars}", main]


def go_reader() -> list[str]:
    return _go_program("read")


def sarama_reader() -> list[str]:
    return [*_go_program("sarama"), "read"]


def _go_program(name: str) -> list[str]:
    command = [need_program("go", "golang-go"), "build", "-o", "bin/", f"./{name}"]
    return [str(built(f"go-{name}", _SOURCES / "go", command) / "bin" / name)]
