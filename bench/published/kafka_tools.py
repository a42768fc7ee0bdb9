"""Runs Kafka's own `ProducerPerformance` and `ConsumerPerformance`, and takes the rates that they print."""

from __future__ import annotations

import asyncio
import json
import random
import re
import time
import uuid
from pathlib import Path

from bench.headline.brokers import Topic
from bench.headline.meter import Sample, verify
from bench.headline.plan import Row
from bench.options import Options
from bench.process import Child, CompilerClock, cpu_seconds
from bench.systems.kafka import VERSION
from bench.systems.programs import maven_jars, need_program
from bench.systems.system import System

JAVA = "java"
"""The client of these rows."""
PRODUCE, CONSUME = "tool-produce", "tool-consume"
PLAIN, JSON = "1kB", "json"
"""The values of `Setup.shape`: the tool's own random letters, or JSON documents that are compressed with zstd."""

_RECORDS = 500_000
"""The tools take a number of records instead of a duration."""
_SMOKE_RECORDS = 1_000
_RECORD_BYTES = 1_000
_DOCUMENTS = 10_000
_JVM_OPTIONS = ("-Xmx512M", "-XX:+UseG1GC", "-Duser.language=en", "-Duser.country=US")
"""The heap and collector of the tools' scripts. The locale decides how they print numbers."""
_PRODUCED = re.compile(r"^(\d+) records sent, ([\d.]+) records/sec .* 99\.9th\.$", re.MULTILINE)
_CONSUMED = re.compile(r"^[^,]+, [^,]+, [\d.]+, [\d.]+, (\d+), [\d.]+, \d+, \d+, [\d.]+, ([\d.]+)$", re.MULTILINE)
"""The last column is the rate without the time to join the group."""


def jars() -> Path:
    """Raises `Unavailable`."""
    need_program("java", "openjdk-17-jre-headless")
    return maven_jars("org.apache.kafka", "kafka-tools", VERSION)


def json_documents(count: int) -> list[str]:
    """Return orders of about 1 kB, whose names repeat and whose values mostly do not."""
    rng = random.Random(1)

    def item() -> dict[str, object]:
        return {
            "sku": f"SKU-{rng.randrange(10**6):06}",
            "quantity": rng.randint(1, 5),
            "price": rng.randrange(10_000) / 100,
            "warehouse": rng.choice(("north", "south", "east", "west")),
        }

    def order() -> dict[str, object]:
        return {
            "id": str(uuid.UUID(int=rng.getrandbits(128))),
            "customer": f"customer-{rng.randrange(10**6)}",
            "status": rng.choice(("created", "paid", "shipped")),
            "items": [item() for _ in range(12)],
        }

    return [json.dumps(order()) for _ in range(count)]


def _payload_arguments(shape: str, directory: Path) -> list[str]:
    if shape == PLAIN:
        return ["--record-size", str(_RECORD_BYTES)]
    path = directory / "documents.jsonl"
    if not path.exists():
        path.write_text("\n".join(json_documents(_DOCUMENTS)))
    return ["--payload-file", str(path), "--command-property", "compression.type=zstd"]


async def produce(row: Row, topic: Topic, options: Options) -> Sample:
    """Fill an empty topic. Raises `RuntimeError` unless it then has every record."""
    records = _SMOKE_RECORDS if options.smoke else _RECORDS
    arguments = ["--throughput", "-1", *_payload_arguments(row.setup.shape, options.directory)]
    sample = await _run("ProducerPerformance", arguments, _PRODUCED, topic, records, options)
    verify(records, await topic.count_records())
    return sample


async def consume(topic: Topic, options: Options) -> Sample:
    """Read the whole topic in a new group. Raises `RuntimeError` unless every record arrives."""
    arguments = ["--group", f"bench-{uuid.uuid4()}", "--timeout", "60000"]
    return await _run("ConsumerPerformance", arguments, _CONSUMED, topic, await topic.count_records(), options)


async def _run(
    tool: str, arguments: list[str], result: re.Pattern[str], topic: Topic, records: int, options: Options
) -> Sample:
    brokers, log = topic.brokers, options.directory / "tool.log"
    address = ",".join(brokers.addresses) if isinstance(brokers, System) else brokers.kafka_address
    command = ["java", *_JVM_OPTIONS, "-cp", f"{await asyncio.to_thread(jars)}/*", f"org.apache.kafka.tools.{tool}"]
    command += ["--bootstrap-server", address, "--topic", topic.name, "--num-records", str(records), *arguments]
    log.unlink(missing_ok=True)
    compilers, cpu, begin = CompilerClock(brokers.pids), sum(map(cpu_seconds, brokers.pids)), time.perf_counter()
    child = await Child.start(*command, log=log, log_stdout=True)
    try:
        status = await child.wait()
    finally:
        await child.kill()
    if status or not (found := result.search(log.read_text())):
        raise RuntimeError(f"{tool} exited with status {status} and no result: {child.log_tail()}")
    verify(int(found[1]), records)
    return {
        "rate": float(found[2]),
        "broker_cpu": (sum(map(cpu_seconds, brokers.pids)) - cpu) / records * 1e6,
        "compiler_cores": compilers.seconds() / (time.perf_counter() - begin),
    }
