"""The synchronous table, threads, forks, and `flyq consume --latest`."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import flyq
from flyq.errors import ClientClosed, UnknownTopic
from tests.support import commands
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

COMPACT = {"cleanup.policy": "compact"}
FORKING = """
import asyncio, os, sys, warnings
import flyq

warnings.simplefilter("ignore", DeprecationWarning)

def in_child(function):
    if not (pid := os.fork()):
        try:
            print(function(), flush=True)
        except flyq.FlyqError as error:
            print(type(error).__name__, flush=True)
        os._exit(0)
    os.waitpid(pid, 0)

def write_and_read(key):
    table.wait_for(client.producer().send_and_wait("t", b"1", key=key))
    return sorted(table)

async def main():
    async with flyq.connect(sys.argv[1]) as client, client.table("t") as table:
        len(table)
        in_child(lambda: len(table))

asyncio.run(main())
with flyq.sync.connect(sys.argv[1]) as client, client.table("t") as table:
    changes = table.changes()
    len(table)
    in_child(lambda: write_and_read(b"child"))
    in_child(lambda: next(changes))
    in_child(table.close)
    print(write_and_read(b"parent"))
"""


@pytest.fixture
def client(flyq_broker):
    flyq_broker.create_topic("t", 2, configs=COMPACT)
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        yield client


def test_it_loads_on_first_use_and_again_after_a_failure(client, flyq_broker):
    table = client.table("later", key_deserializer=bytes.decode, value_deserializer=int)
    with pytest.raises(UnknownTopic):
        table.get("a")
    flyq_broker.create_topic("later", configs=COMPACT)
    flyq_broker.send("later", b"1", key=b"a")
    assert table["a"] == 1 and table.age < 120
    changes = table.changes()
    with pytest.raises(TimeoutError), flyq.sync.timeout(0.01):
        next(changes)
    flyq_broker.send("later", b"2", key=b"a")
    assert next(changes).value == 2 == table["a"]
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, changes)
        client.close()
    assert rest.result() == [] and table.is_closed
    with pytest.raises(ClientClosed):
        table["a"]


def test_threads_read_while_keys_come_and_go(client):
    keys, is_done = [b"%d" % number for number in range(300)], threading.Event()

    def read():
        while not is_done.wait(0.001):
            assert table[b"fixed"] == b"1" and b"fixed" in list(table)
            assert all(value == b"1" for _, value in table.items())

    with client.producer() as producer, client.table("t") as table, ThreadPoolExecutor() as pool:
        table.wait_for(producer.send_and_wait("t", b"1", key=b"fixed"))
        readers, unfinished = [pool.submit(read) for _ in range(3)], iter(table)
        try:
            for value in [b"1", None] * 10:
                producer.send_many("t", [(key, value) for key in keys])
                producer.flush()
                table.catch_up()
                assert len(table) == (301 if value else 1)
        finally:
            is_done.set()
        assert [reader.result() for reader in readers] == [None] * 3 and list(unfinished) == [b"fixed"]


def test_forks(client, flyq_broker):
    arguments = [sys.executable, "-c", FORKING, flyq_broker.bootstrap_servers]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
    assert result.stdout.splitlines() == ["ClientForked", "[b'child']", "ClientForked", "None", "[b'child', b'parent']"]


def test_consume_latest(client, flyq_broker):
    def consume(*options):
        arguments = "consume", "t", "-b", flyq_broker.bootstrap_servers, "--latest", "-f", r"%k=%v\n", *options
        with commands.start(*arguments) as process:
            return b"".join(process.communicate(timeout=HANG_SECONDS)).decode()

    writes = [(1, b"moved", b"1"), (0, b"a", b"1"), (0, b"gone", b"1"), (0, b"moved", b"2"), (0, b"gone", None)]
    with client.producer() as producer:
        for number, (partition, key, value) in enumerate([*writes, (0, b"a", b"2")]):
            headers = {"first": b""} if value == b"1" else {}
            producer.send("t", value, key=key, partition=partition, timestamp=2**40 + number, headers=headers)
    assert consume() == "moved=2\na=2\n"
    assert consume("--header", "first") == ""
    assert "--latest cannot be combined" in consume("-o", "end")
