"""The comparison with other systems, without running them: pairing of results, and reporting of missing systems."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import compare
from bench.limit_replica import Majority
from bench.limit_server import ACK_BYTES
from bench.options import Options, Stop
from bench.rows import OTHERS as OTHER_NAMES
from bench.rows import Figure, Key, Row, check_row, make_rows
from bench.runner import Case, Unavailable, interleave
from bench.systems import OTHERS
from bench.systems.confluent import ConfluentClient
from bench.systems.kafka import Kafka, server_properties
from bench.systems.nats import configuration
from bench.systems.programs import cached, need_program, run
from bench.systems.system import Done, Send, Topic, prepared
from bench.workloads.outage import time_without_service
from bench.workloads.paced import paced


def row(system: str, client: str, durability: str, value: float, workload: str = "produce-1KiB") -> Row:
    unit = "records/s"
    made = Row(workload, system, client, 1, "all", durability, unit, unit, value, value, value, 1)
    check_row(made)
    return made


OWN = [
    row("flyq", "send_many", "os", 800.0),
    row("flyq", "send_nowait", "os", 400.0),
    row("flyq", "send_many", "fsync", 600.0),
    row("flyq", "send_nowait", "fsync", 300.0),
]


@pytest.mark.parametrize(
    ("system", "client", "durability", "ratio", "shown"),
    [
        ("kafka", "confluent-kafka produce", "os", "4.00", "os"),
        ("kafka", "confluent-kafka produce_batch", "os", "8.00", "os"),
        ("kafka", "aiokafka send", "fsync", "3.00", "fsync"),
        ("rabbitmq-streams", "rstream send_batch", "os", "8.00", "os"),
        ("redis", "redis-py xadd, pipeline", "memory", "4.00", "memory (FlyQ os)"),
    ],
)
def test_the_same_work_stands_side_by_side(system: str, client: str, durability: str, ratio: str, shown: str) -> None:
    [line] = compare.comparison([*OWN, row(system, client, durability, 100.0)])
    found = dict(zip(compare.HEAD, line, strict=True))
    assert (found["system"], found["client"], found["durability"]) == (system, client, shown)
    assert found["ratio"] == ratio
    assert found["setting"] == OTHERS[system].settings[durability]


def test_less_durability_is_never_set_against_more_of_another() -> None:
    """A FlyQ that was measured with `os` only has nothing to say beside `fsync`."""
    assert compare.comparison([*OWN[:2], row("kafka", "aiokafka send", "fsync", 100.0)]) == []


def test_many_connections_stand_beside_as_many() -> None:
    own = [
        row("flyq", f"send_many, {count} connections", "os", 1.0 * count, "connections") for count in (10, 100, 1000)
    ]
    other = row("kafka", "aiokafka send_batch, 100 connections", "os", 50.0, "connections")
    [line] = compare.comparison([*own, other])
    assert line[-1] == "2.00"


def test_what_a_full_buffer_of_librdkafka_refused_is_sent_once(tmp_path: Path) -> None:
    """It marks refused records in the caller's list. Marks of an earlier round had records sent twice."""
    rooms, taken = iter([1, 9, 3, 9]), []

    def produce_batch(topic: str, records: list[dict[str, object]], partition: int) -> int:
        room = next(rooms)
        taken.extend(record["value"] for record in records[:room])
        for record in records[room:]:
            record["_error"] = "full"
        return min(room, len(records))

    producer, values = SimpleNamespace(produce_batch=produce_batch, poll=lambda seconds: 0), [b"a", b"b", b"c", b"d"]
    ConfluentClient._send_lists(producer, Topic("t", 1, ()), [values], Stop(Options(tmp_path, records=8), 1))
    assert taken == values * 2


def test_every_system_has_a_name_that_rows_may_have() -> None:
    assert set(OTHERS) == set(OTHER_NAMES)


# -- what cannot be had ---------------------------------------------------------------------------------------------


@pytest.fixture
def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine without programs, and an empty cache."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("FLYQ_BENCH_CACHE", str(tmp_path / "cache"))
    return tmp_path


def test_a_missing_program_is_named_with_its_package(bare: Path) -> None:
    with pytest.raises(Unavailable, match="no `java` here; Debian's package is openjdk"):
        Kafka.check()
    with pytest.raises(Unavailable, match="no `mvn`"):
        need_program("mvn", "maven")


def test_what_was_fetched_halfway_is_fetched_again(bare: Path) -> None:
    calls = []

    def fetch(directory: Path) -> None:
        assert not list(directory.iterdir())
        (directory / "half").touch()
        calls.append(directory)
        if len(calls) == 1:
            run(["/bin/sh", "-c", "echo no such host >&2; exit 6"], directory)

    with pytest.raises(Unavailable, match="no such host"):
        cached("thing", fetch)
    assert cached("thing", fetch) == cached("thing", fetch) == bare / "cache" / "thing"
    assert len(calls) == 2


async def test_a_system_without_majorities_is_left_out_beside_clusters(tmp_path: Path) -> None:
    [kind] = (kind for kind in OTHERS.values() if kind.no_cluster)
    with pytest.raises(Unavailable, match="no majority acknowledges"):
        async with prepared(kind, Options(tmp_path, nodes=3)):
            pass


async def test_a_case_that_fails_is_left_out_and_the_rest_goes_on() -> None:
    said: list[str] = []
    turns: list[str] = []

    def case(name: str, warm_up: int, fails_at: int) -> Case:
        async def once() -> Sequence[Figure]:
            turns.append(name)
            if turns.count(name) == fails_at:
                raise Unavailable("it broke")
            return [Figure("ms", 1.0)]

        return Case(Key("start", "kafka", name), once, warm_up)

    good, bad = await interleave([case("good", 2, 0), case("bad", 1, 3)], 3, said.append)
    assert turns == ["good", "good", "bad", "good", "bad", "good", "bad", "good"]
    assert (len(good), make_rows(Key("start", "kafka", "bad"), bad)) == (3, [])
    assert "kafka bad is left out: it broke" in "".join(said)


# -- a thousand records a second ------------------------------------------------------------------------------------


@asynccontextmanager
async def receiver(pass_on: list[Callable[[bytes], None]], got: Callable[[bytes], None]) -> AsyncIterator[None]:
    pass_on.append(got)
    yield


@asynccontextmanager
async def sender(pass_on: list[Callable[[bytes], None]], spoil: bytes = b"") -> AsyncIterator[Send]:
    def send(value: bytes, done: Done) -> None:
        done(None)
        for got in pass_on:
            got(spoil or value)

    yield send


async def test_paced_records_are_timed_to_the_end_of_their_way(tmp_path: Path) -> None:
    options = Options(tmp_path, records=20)
    figures = await paced(sender([]), None, options)
    assert [figure.metric for figure in figures] == ["p50", "p99", "p99.9"]
    assert 0 < figures[0].value < 2
    way: list[Callable[[bytes], None]] = []
    assert (await paced(sender(way), lambda got: receiver(way, got), options))[0].value > 0
    way.clear()
    with pytest.raises(RuntimeError, match="was not sent"):
        await paced(sender(way, bytes(100)), lambda got: receiver(way, got), options)


def test_kafka_brokers_vote_with_each_other(tmp_path: Path) -> None:
    text = server_properties(1, [(1001, 1002), (2001, 2002), (3001, 3002)], tmp_path)
    assert "controller.quorum.voters=1@127.0.0.1:1002,2@127.0.0.1:2002,3@127.0.0.1:3002\n" in text
    assert "node.id=2\n" in text
    assert "listeners=PLAINTEXT://127.0.0.1:2001,CONTROLLER://127.0.0.1:2002\n" in text


@pytest.mark.parametrize(("nodes", "routes"), [(1, 0), (3, 3)])
def test_nats_servers_of_a_cluster_know_each_other(tmp_path: Path, nodes: int, routes: int) -> None:
    clients, peers = (
        [f"127.0.0.1:{port}" for port in range(nodes)],
        [f"127.0.0.1:{port}" for port in range(7, 7 + nodes)],
    )
    text = configuration(nodes - 1, clients, peers, tmp_path, "fsync")
    assert f"listen: {clients[-1]}\n" in text
    assert "sync_interval: always" in text
    assert text.count('"nats://') == routes


# -- a broker that is killed ----------------------------------------------------------------------------------------


async def test_service_is_back_with_the_first_record_that_is_sent_after_the_kill() -> None:
    """A client whose record fails is replaced, as soon as there is a broker for another."""
    loop = asyncio.get_running_loop()
    down, opened, killed_at = False, 0, 0.0

    def back() -> None:
        nonlocal down
        down = False

    async def kill() -> None:
        nonlocal down, killed_at
        down, killed_at = True, time.perf_counter()
        loop.call_later(0.05, back)

    @asynccontextmanager
    async def client() -> AsyncIterator[Send]:
        nonlocal opened
        if down:
            raise ConnectionRefusedError
        opened += 1
        number = opened

        def send(value: bytes, done: Done) -> None:
            done(ConnectionResetError() if killed_at and number == 1 else None)

        yield send

    [figure] = await time_without_service(client, kill, 0)
    assert 50 <= figure.value <= (time.perf_counter() - killed_at) * 1000
    assert opened == 2


# -- three processes without a protocol -----------------------------------------------------------------------------


def test_a_message_is_acknowledged_when_two_of_three_have_it() -> None:
    client, far = socket.socketpair()
    with client, far:
        majority = Majority(far)
        majority.has(0, 3)
        majority.has(2, 2)
        majority.has(1, 1)
        majority.has(2, 5)
        far.close()
        assert client.recv(100) == (2).to_bytes(ACK_BYTES, "big") + (3).to_bytes(ACK_BYTES, "big")
