"""The brokers' CPU time per request at a fixed batch shape, for two versions: `python -m bench.lockstep BASE [HEAD]`.

See "CPU time per request" in bench/README.md.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from itertools import pairwise
from operator import truediv
from pathlib import Path
from statistics import median

from bench.compare_commits import HEADER, table_row
from bench.compare_micro import BenchmarkResult
from bench.flyq_cluster import FlyqCluster, broker_python, running_cluster
from bench.headline.brokers import temporary_topic
from bench.headline.command import positive
from bench.headline.meter import verify
from bench.headline.plan import Row, Setup
from bench.lockstep_fetches import Follower
from bench.options import Options
from bench.process import cpu_seconds
from bench.significance import PairedRun, compare_runs
from bench.source_tree import ROOT, CannotCompare
from bench.table import text_table
from flyq.kafka.codec import Message
from flyq.kafka.tables.group_offsets import CommitPartition, CommitTopic, OffsetCommitRequest
from flyq.kafka.tables.handshake import ApiVersionsRequest
from flyq.kafka.tables.produce import InitProducerIdRequest, ProducePartition, ProduceRequest, ProduceTopic
from tests.support.kafka.listener import RawClient, raw_client
from tests.support.kafka.requests import batch, produced

ROWS = {
    str(row): row
    for row in (
        Row(Setup(1, "os"), "produce-100", ""),
        Row(Setup(1, "os"), "commit-50", ""),
        Row(Setup(1, "os"), "fetch-50", ""),
        Row(Setup(1, "os"), "sessionless-50", ""),
        Row(Setup(3, "fsync"), "produce-100", ""),
        Row(Setup(3, "fsync", 120), "produce-100", ""),
    )
}
_VALUE = bytes(600)
_PRODUCE_VERSION, _COMMIT_VERSION = 9, 8
_DESCRIBE = """
import platform, flyq.host.accelerator as a
print(f"{a.__file__.rsplit('/', 2)[0]}, Python {platform.python_version()}, accelerator {'on' if a.ENABLED else 'off'}")
"""


class Waves:
    """One version's clients. In each wave, every client sends one request. Both versions get the same requests."""

    def __init__(self, row: Row, pids: list[int], topic: str, leaders: dict[int, int]) -> None:
        self._commits = row.action.startswith("commit")
        self._pids, self._topic, self._leaders = pids, topic, leaders
        self._clients: list[tuple[int, dict[int, RawClient]]] = []
        self._random = random.Random(1)
        self._sent: Counter[tuple[int, int]] = Counter()
        self._cpu_times: list[float] = []

    async def add_client(self, connections: dict[int, RawClient]) -> None:
        """`connections` has one for each broker."""
        for connection in connections.values():
            await connection.call(ApiVersionsRequest("bench", "1"))  # brokers close connections that stay silent
        response = await connections[1].call(InitProducerIdRequest())
        _check(response.error_code)
        self._clients.append((response.producer_id, connections))

    @property
    def records(self) -> int:
        return 0 if self._commits else self._sent.total()

    def _request(self, client: int, partition: int) -> tuple[Message, int]:
        number = self._sent[client, partition]
        self._sent[client, partition] += 1
        if self._commits:
            topics = [CommitTopic(self._topic, [CommitPartition(partition, number)])]
            return OffsetCommitRequest(f"group-{client}", topics=topics), _COMMIT_VERSION
        data = [ProducePartition(partition, batch(_VALUE, producer=(client, 0, number)))]
        return ProduceRequest(topic_data=[ProduceTopic(self._topic, data)]), _PRODUCE_VERSION

    async def run(self) -> None:
        """Run one wave. Raises `CannotCompare` if a request fails."""
        requests = []
        for client, connections in self._clients:
            partition = self._random.randrange(len(self._leaders))
            requests.append((connections[self._leaders[partition]], self._request(client, partition)))
        with _paused(self._pids):
            self._cpu_times.append(sum(map(cpu_seconds, self._pids)))
            for connection, request in requests:
                connection.send(*request)
        for connection, _ in requests:
            response = await connection.receive()
            _check(response.topics[0].partitions[0].error_code if self._commits else produced(response)[0])

    def costs(self) -> list[float]:
        """Return the CPU seconds per request from each wave to the next, which includes work after the responses."""
        return [(after - before) / len(self._clients) for before, after in pairwise(self._cpu_times)]


class FetchWaves(Waves):
    """In each wave, every client sends a fetch. One more request then writes a record, which answers them."""

    def __init__(self, row: Row, pids: list[int], topic: str, leaders: dict[int, int]) -> None:
        super().__init__(row, pids, topic, leaders)
        self._has_sessions = row.action.startswith("fetch")
        self._followers: list[Follower] = []

    async def connect_writer(self, connection: RawClient) -> None:
        await connection.call(ApiVersionsRequest("bench", "1"))
        self._writer = connection

    async def add_client(self, connections: dict[int, RawClient]) -> None:
        await super().add_client(connections)
        offsets = dict.fromkeys(self._leaders, 1)  # after the record of `_open_partitions`
        self._followers.append(Follower(connections[1], self._topic, offsets, self._has_sessions))

    async def run(self) -> None:
        partition, data = self._random.randrange(len(self._leaders)), batch(_VALUE)
        request = ProduceRequest(topic_data=[ProduceTopic(self._topic, [ProducePartition(partition, data)])])
        with _paused(self._pids):
            self._cpu_times.append(sum(map(cpu_seconds, self._pids)))
            for follower in self._followers:
                follower.send()
            self._writer.send(request, _PRODUCE_VERSION)  # the broker serves its connections in the order of arrival
        _check(produced(await self._writer.receive())[0])
        self._sent[0, partition] += 1
        for follower in self._followers:
            await follower.receive(partition, data)


def _check(code: int) -> None:
    if code:
        raise CannotCompare(f"a request failed with Kafka's error code {code}")


@contextmanager
def _paused(pids: Sequence[int]) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        for pid in pids:
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def use_one_core(pids: Sequence[int]) -> None:
    """Cores differ in speed from moment to moment. New threads inherit the setting."""
    core = {max(os.sched_getaffinity(0))}
    for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), core)


async def _open_partitions(brokers: FlyqCluster, topic: str, partitions: int) -> dict[int, int]:
    """Write a record to each partition, and return their leaders."""
    async with brokers.connect() as client, client.producer() as producer:
        await asyncio.gather(*(producer.send_and_wait(topic, _VALUE, partition=n) for n in range(partitions)))
        return {state.partition: state.leader for state in await client.admin.describe_partitions([topic])}


@asynccontextmanager
async def _prepared(row: Row, options: Options) -> AsyncIterator[Waves]:
    async with running_cluster(options._replace(nodes=row.setup.nodes, kafka_listener=True)) as brokers:
        async with temporary_topic(brokers, row.setup) as topic, AsyncExitStack() as stack:
            leaders = await _open_partitions(brokers, topic.name, row.setup.partitions)
            kind = FetchWaves if row.action.startswith(("fetch", "sessionless")) else Waves
            waves, addresses = kind(row, brokers.pids, topic.name, leaders), brokers.kafka_address.split(",")
            for _ in range(int(row.action.partition("-")[2])):
                connections = [await stack.enter_async_context(raw_client(address)) for address in addresses]
                await waves.add_client(dict(enumerate(connections, 1)))
            if isinstance(waves, FetchWaves):
                await waves.connect_writer(await stack.enter_async_context(raw_client(addresses[0])))
            use_one_core(brokers.pids)
            yield waves
            verify(waves.records + len(leaders), await topic.count_records())
        await brokers.kill()  # a controlled shutdown would take longer than the run


async def measure(row: Row, base: Options, head: Options, waves: int) -> PairedRun:
    """Start both versions, and time `waves` of each after half as many for warming up."""
    async with _prepared(row, base) as first, _prepared(row, head) as second:
        for _ in range(waves // 2 + waves + 1):
            await first.run()
            await second.run()
    base_costs, head_costs = first.costs()[-waves:], second.costs()[-waves:]
    return PairedRun(median(base_costs), median(head_costs), median(map(truediv, head_costs, base_costs)))


def version_options(version: str, directory: Path) -> Options:
    """Parse TREE, PYTHON or PYTHON:TREE. Raises `CannotCompare`."""
    python, _, tree = ("", "", version) if os.path.isdir(version) else version.partition(":")
    if tree and not Path(tree, "flyq/__init__.py").exists():  # the installed FlyQ would be measured instead
        raise CannotCompare(f"{tree} is not a source tree of FlyQ")
    if not (tree and not python) and not os.access(python, os.X_OK):
        raise CannotCompare(f"{python!r} is neither a directory nor the path of an interpreter")
    return Options(directory, python=python and os.path.abspath(python), source=tree and os.path.abspath(tree))


def describe(options: Options) -> str:
    """Return which FlyQ and Python the brokers will run. Raises `CannotCompare`."""
    python, environment = broker_python(options)
    result = subprocess.run([*python, "-c", _DESCRIBE], env=environment, capture_output=True, text=True)
    if result.returncode:
        raise CannotCompare(f"{python[0]} cannot import FlyQ:\n{result.stderr.strip()}")
    return result.stdout.strip()


def comparison_parser(module: str, subject: str, rows: Collection[str]) -> argparse.ArgumentParser:
    """Return a parser with the arguments of every benchmark that compares the brokers of two versions."""
    description = f"Compare {subject} in two versions. Each is TREE, PYTHON or PYTHON:TREE."
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    add = parser.add_argument
    add("base", metavar="BASE", help="baseline version")
    add("head", metavar="HEAD", nargs="?", default=str(ROOT), help="version to evaluate  [the working tree]")
    add("--rows", nargs="+", choices=rows, default=list(rows), metavar="ROW", help=f"[{' '.join(rows)}]")
    add("--runs", type=positive(int), default=3, help="runs per row, each with new brokers  [3]")
    add("--directory", type=Path, help="data directory  [temporary]")
    return parser


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = comparison_parser("bench.lockstep", "the brokers' CPU time per request", ROWS)
    parser.add_argument("--waves", type=positive(int), default=50, help="timed waves per run  [50]")
    return parser.parse_args(argv)


def print_comparison(
    module: str,
    args: argparse.Namespace,
    unit: str,
    measure_row: Callable[[str, Options, Options], Coroutine[None, None, PairedRun]],
) -> int:
    """Measure and print what the arguments of a `comparison_parser` select. Return the exit code."""
    table = []
    try:
        with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as directory:
            base, head = (version_options(version, Path(directory).resolve()) for version in (args.base, args.head))
            print(f"base: {describe(base)}\nhead: {describe(head)}", flush=True)
            for name in args.rows:
                # Not uvloop, which would delay the writes until paused brokers have resumed.
                runs = [asyncio.run(measure_row(name, base, head)) for _ in range(args.runs)]
                table.append(table_row(name, BenchmarkResult(compare_runs(runs), unit)))
    except CannotCompare as error:
        print(f"{module}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    print(text_table(HEADER, table, right_aligned={1, 2, 4}))
    return 0


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    return print_comparison(
        "bench.lockstep", args, "1 request", lambda name, base, head: measure(ROWS[name], base, head, args.waves)
    )


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
