"""Building and running the scenarios.

A scenario is a program that takes a broker's address and a prefix for the names of its topics and groups, and prints
one line per step: `step => result`. Downloads and build output go to the benchmark's cache directory.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.systems.kafka import VERSION
from bench.systems.programs import built, cached, maven_jars, need_program, run
from tests.kafka_compat.results import HERE, Results, parse_results

TIMEOUT = 300
QUIX_VERSION = "3.28.1"
PYTHON_CLIENTS = ("confluent-kafka", "aiokafka", "kafka-python")
GZIP_ONLY = ("kafka-python", "kafkajs")
"""These readers need further packages for the other codecs."""
RAW = ("data", "groups", "admin", "transactions", "share")


class ScenarioFailed(Exception):
    pass


def build(language: str, *command: str) -> Path:
    return built(f"kafka-compat-{language}", HERE / language, command)


def python(module: str) -> list[str]:
    return [sys.executable, "-m", f"tests.kafka_compat.{module}"]


def java(main: str) -> list[str]:
    compiler, runtime = (need_program(name, "openjdk-17-jdk-headless") for name in ("javac", "java"))
    artifacts = ("kafka-tools", "kafka-streams", "connect-runtime")
    jars = ":".join(f"{maven_jars('org.apache.kafka', name, VERSION)}/*" for name in artifacts)
    options = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
    sources = [path.name for path in HERE.glob("java/*.java")]
    classes = build("java", compiler, *(f"-J{option}" for option in options), "-proc:none", "-cp", jars, *sources)
    return [runtime, *options, "-cp", f"{classes}:{jars}", main]


def go(program: str) -> list[str]:
    return [str(build("go", need_program("go", "golang-go"), "build", "-o", "bin/", "./...") / "bin" / program)]


def kafka_go() -> list[str]:
    return [str(build("kafka_go", need_program("go", "golang-go"), "build", "-o", "read", ".") / "read")]


def node(script: str) -> list[str]:
    runtime, npm = need_program("node", "nodejs"), need_program("npm", "npm")
    return [runtime, str(build("node", npm, "install", "--ignore-scripts", "--no-audit") / script)]


def quix(module: str) -> list[str]:
    """Quix Streams pins its own confluent-kafka, so it gets a virtual environment."""

    def fetch(directory: Path) -> None:
        run([sys.executable, "-m", "venv", str(directory)], directory)
        run([str(directory / "bin/python"), "-m", "pip", "install", f"quixstreams=={QUIX_VERSION}"], directory)

    return [str(cached(f"quixstreams-{QUIX_VERSION}", fetch) / "bin/python"), *python(f"python.{module}")[1:]]


def readers() -> dict[str, list[str]]:
    in_python = {client: [*python("python.read"), client] for client in PYTHON_CLIENTS}
    in_go = {"franz-go": go("read"), "sarama": [*go("sarama"), "read"], "kafka-go": kafka_go()}
    return in_python | in_go | {"java-client": java("Read"), "kafkajs": node("read.mjs")}


def compacted() -> list[str]:
    return [*python("python.compacted"), json.dumps(readers())]


def compressed() -> list[str]:
    return [*python("python.compressed"), json.dumps(readers())]


def transaction_readers() -> list[str]:
    return [*python("python.transaction_readers"), json.dumps(readers())]


def python_transactions(client: str) -> list[str]:
    return [*python("python.transactions"), client]


SCENARIOS: dict[str, Callable[[], list[str]]] = {
    **{f"raw-{family}": partial(python, f"raw.{family}") for family in RAW},
    "confluent-kafka": partial(python, "python.with_confluent"),
    "aiokafka": partial(python, "python.with_aiokafka"),
    "kafka-python": partial(python, "python.with_kafka_python"),
    "java-client": partial(java, "Client"),
    "java-tools": partial(java, "Tools"),
    "java-streams": partial(java, "Streams"),
    "java-connect": partial(java, "Connect"),
    "franz-go": partial(go, "kafkacompat"),
    "kafkajs": partial(node, "scenario.mjs"),
    "quix-streams": partial(quix, "with_quix"),
    **{f"{client}-transactions": partial(python_transactions, client) for client in PYTHON_CLIENTS},
    "java-transactions": partial(java, "Transactions"),
    "franz-go-transactions": partial(go, "transactions"),
    "sarama-transactions": lambda: [*go("sarama"), "write"],
    "kafkajs-transactions": partial(node, "transactions.mjs"),
    "transaction-readers": transaction_readers,
    "confluent-kafka-share": partial(python, "python.share"),
    "java-share": partial(java, "Share"),
    "franz-go-share": partial(go, "share"),
    "compacted": compacted,
    "compressed": compressed,
    "quotas": partial(python, "python.quotas"),
}
"""Each function builds a scenario and returns its command, or raises `Unavailable`."""


async def run_scenario(command: list[str], system: str, address: str) -> Results:
    prefix = f"run{secrets.token_hex(4)}-"
    options = {"cwd": HERE.parents[1], "capture_output": True, "check": True, "timeout": TIMEOUT}
    try:
        done = await asyncio.to_thread(subprocess.run, [*command, address, prefix], **options)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        output = (error.stdout or b"")[-1000:] + (error.stderr or b"")[-3000:]
        raise ScenarioFailed(f"failed against {system}: {error}\n{output.decode(errors='replace')}") from None
    return parse_results(done.stdout.decode().replace(prefix, "").replace(address, "BROKER"))
