"""Compare `flyq admin import-kafka` with MirrorMaker 2: `python -m bench.import_kafka`. Needs Java and Maven.

They take turns copying a topic of random 1 KiB records from one Kafka broker to a new FlyQ broker. MirrorMaker has the
settings of the migration guide and one task per core. The total time starts at launch, and ends when the importer has
finished or MirrorMaker's last record has arrived. The rate leaves out the time before the first record arrives.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Producer

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.options import Options
from bench.payload import value_lists
from bench.process import MEASURED_COMMAND, Child, cpu_seconds, memory_mib
from bench.systems.kafka import JVM_OPTIONS, Kafka
from bench.systems.programs import Unavailable, maven_jars
from bench.systems.system import Topic, running
from bench.table import format_number, text_table
from flyq import TopicPartition
from flyq.model.errors import UnknownTopic
from flyq.model.limits import KIB
from flyq.model.units import parse_size

MIRROR_MAKER_VERSION = "3.9.1"
MEMORY_TARGET_MIB = 200
_GUIDE = Path(__file__).parents[1] / "docs/guides/migrate-from-kafka.md"
_POLL_SECONDS = 0.25
_STALL_SECONDS = 180
_HEADER = ("partitions", "tool", "total s", "MiB/s", "CPU s", "peak MiB")


class Usage(NamedTuple):
    seconds: float
    mib_per_second: float
    cpu_seconds: float
    peak_mib: float


def fill(topic: Topic, records: int) -> None:
    """Write batches of 16 KiB, the default of the Java producer."""
    settings = {"bootstrap.servers": topic.addresses[0], "enable.idempotence": True, "log_level": 0}
    producer = Producer(settings | {"batch.size": 16 * KIB, "linger.ms": 1000})
    values = itertools.cycle(itertools.chain.from_iterable(value_lists(KIB, 100)))
    for number in range(records):
        producer.produce(topic.name, next(values), partition=number % topic.partitions)
        if len(producer) >= 60_000:
            producer.flush(_STALL_SECONDS)
    producer.flush(_STALL_SECONDS)


def mirror_maker_jars() -> Path:
    return maven_jars("org.apache.kafka", "connect-mirror", MIRROR_MAKER_VERSION)


async def start_mirror_maker(topic: Topic, target: FlyqCluster) -> Child:
    [recipe] = re.findall(r"^clusters = [^`]+", _GUIDE.read_text(), re.MULTILINE)
    settings = {
        "kafka.bootstrap.servers": topic.addresses[0],
        "flyq.bootstrap.servers": target.kafka_address,
        "topics": topic.name,
        "tasks.max": os.cpu_count(),
        "replication.factor": 1,
        **{f"{name}.topic.replication.factor": 1 for name in ("checkpoints", "heartbeats", "offset-syncs")},
        **{f"{name}.storage.replication.factor": 1 for name in ("config", "offset", "status")},
    }
    path = target.directory / "mirror.properties"
    path.write_text(recipe + "".join(f"{key} = {value}\n" for key, value in settings.items()))
    java = "java", *JVM_OPTIONS, "-Xms256M", "-Xmx2G", "-cp", f"{mirror_maker_jars()}/*"  # its start script's heap
    main = "org.apache.kafka.connect.mirror.MirrorMaker", str(path), "--clusters", "flyq"
    return await Child.start(*java, *main, log=target.directory / "tool.log", log_stdout=True)


async def start_importer(topic: Topic, target: FlyqCluster) -> Child:
    command = sys.executable, "-c", MEASURED_COMMAND, "admin", "import-kafka", topic.addresses[0], topic.name
    options = "--finish", "--yes", "--state", str(target.directory / "import.json"), "-b", target.address
    return await Child.start(*command, *options, log=target.directory / "tool.log", log_stdout=True)


TOOLS = {"import-kafka": start_importer, "MirrorMaker": start_mirror_maker}


async def wait_for_copy(child: Child, topic: Topic, target: FlyqCluster, records: int) -> float:
    """Return the seconds from the last poll that found no record to the one that found all."""
    query = {TopicPartition(topic.name, number): "log_end" for number in range(topic.partitions)}
    copied = 0
    began = progressed = time.perf_counter()
    async with target.connect() as client:
        while copied != records:
            await asyncio.sleep(_POLL_SECONDS)
            before, exited = copied, child.exited
            with contextlib.suppress(UnknownTopic):
                copied = sum(end.offset for end in (await client.admin.list_offsets(query)).values())
            now = time.perf_counter()
            if copied > before:
                progressed = now
            elif exited or now - progressed > _STALL_SECONDS:
                raise RuntimeError(f"the copy stopped at {copied} of {records} records: {child.log_tail()}")
            elif not copied:
                began = now
    return now - began


async def measure(tool: str, topic: Topic, records: int, directory: Path) -> Usage:
    async with running_cluster(Options(directory, kafka_listener=True)) as target:
        await asyncio.to_thread(os.sync)
        began, child = time.perf_counter(), await TOOLS[tool](topic, target)
        try:
            rate = records / 1024 / await wait_for_copy(child, topic, target, records)
            if tool == "MirrorMaker":
                return Usage(time.perf_counter() - began, rate, cpu_seconds(child.pid), memory_mib(child.pid, "VmHWM"))
            if await child.wait():
                raise RuntimeError(f"the import failed: {child.log_tail()}")
            cpu, peak_kib = map(float, child.log_tail().split()[-2:])
            return Usage(time.perf_counter() - began, rate, cpu, peak_kib / 1024)
        finally:
            await child.kill()
            await target.kill()


async def run(directory: Path, options: argparse.Namespace) -> bool:
    """Print the medians and the highest memory use, and return whether the importer met its targets."""
    records, rows, met = max(1, options.size // KIB), [], True
    mirror_maker_jars()
    async with running(Kafka, Options(directory)) as kafka:
        for partitions in options.partitions:
            topic = await kafka.make_topic(partitions)
            await asyncio.to_thread(fill, topic, records)
            runs: dict[str, list[Usage]] = {tool: [] for tool in TOOLS}
            for _, tool in itertools.product(range(options.runs), TOOLS):
                runs[tool].append(usage := await measure(tool, topic, records, directory))
                print(partitions, tool, *map(format_number, usage), file=sys.stderr)
            ours, theirs = map(summarize, runs.values())
            for tool, usage in zip(TOOLS, (ours, theirs), strict=True):
                rows.append([str(partitions), tool, *map(format_number, usage)])
            faster = ours.seconds <= theirs.seconds and ours.mib_per_second >= theirs.mib_per_second
            met &= faster and ours.peak_mib < MEMORY_TARGET_MIB
    print(f"{records / 1024:g} MiB from Kafka {Kafka.version}; MirrorMaker {MIRROR_MAKER_VERSION}")
    print(text_table(_HEADER, rows, {0, 2, 3, 4, 5}))
    print(f"At least as fast as MirrorMaker, in under {MEMORY_TARGET_MIB} MiB: {'yes' if met else 'NO'}")
    return met


def summarize(runs: list[Usage]) -> Usage:
    *others, peaks = zip(*runs, strict=True)
    return Usage(*map(statistics.median, others), max(peaks))


def main() -> int | str:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=parse_size, default="128MiB", help="size of each topic")
    parser.add_argument("--partitions", type=int, nargs="+", default=[8, 1000], help="one topic for each count")
    parser.add_argument("--runs", type=int, default=2)
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
        try:
            return 0 if asyncio.run(run(Path(directory), options)) else 1
        except Unavailable as error:
            return str(error)


if __name__ == "__main__":
    sys.exit(main())
