"""Building and running the scenarios.

A scenario is a program that takes a broker's address and a prefix for the names of its topics and groups, and prints
one line per step: `step => result`. Downloads and build output go to the benchmark's cache directory.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.systems.kafka import VERSION
from bench.systems.programs import cached, maven_jars, need_program, run
from tests.kafka_compat.results import HERE, Results, parse_results

TIMEOUT = 300
RAW = ("data", "groups", "admin")


class ScenarioFailed(Exception):
    pass


def build(language: str, *command: str) -> Path:
    """Run a build command in a copy of a source directory, unless its result is cached."""
    sources = b"".join(path.read_bytes() for path in sorted((HERE / language).glob("*.*")))

    def fetch(directory: Path) -> None:
        shutil.copytree(HERE / language, directory, dirs_exist_ok=True)
        run(command, directory)

    return cached(f"kafka-compat-{language}-{hashlib.sha256(sources).hexdigest()[:12]}", fetch)


def python(module: str) -> list[str]:
    return [sys.executable, "-m", f"tests.kafka_compat.{module}"]


def java(main: str) -> list[str]:
    compiler, runtime = (need_program(name, "openjdk-17-jdk-headless") for name in ("javac", "java"))
    jars = ":".join(f"{maven_jars('org.apache.kafka', name, VERSION)}/*" for name in ("kafka-tools", "kafka-streams"))
    options = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
    sources = [path.name for path in HERE.glob("java/*.java")]
    classes = build("java", compiler, *(f"-J{option}" for option in options), "-proc:none", "-cp", jars, *sources)
    return [runtime, *options, "-cp", f"{classes}:{jars}", main]


def go() -> list[str]:
    return [str(build("go", need_program("go", "golang-go"), "build", "-o", "scenario") / "scenario")]


def node() -> list[str]:
    runtime, npm = need_program("node", "nodejs"), need_program("npm", "npm")
    return [runtime, str(build("node", npm, "install", "--ignore-scripts", "--no-audit") / "scenario.mjs")]


SCENARIOS: dict[str, Callable[[], list[str]]] = {
    **{f"raw-{family}": partial(python, f"raw.{family}") for family in RAW},
    "confluent-kafka": partial(python, "python.with_confluent"),
    "aiokafka": partial(python, "python.with_aiokafka"),
    "kafka-python": partial(python, "python.with_kafka_python"),
    "java-client": partial(java, "Client"),
    "java-tools": partial(java, "Tools"),
    "java-streams": partial(java, "Streams"),
    "franz-go": go,
    "kafkajs": node,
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
