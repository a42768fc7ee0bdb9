"""Fills a data directory, or checks one, with a broker and a client on this interpreter's processor.

`python -m tests.arm.stored_data write|read stop|kill DIRECTORY` prints the processor and the number of records.
"""

# ruff: noqa: ASYNC221, ASYNC240

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import platform
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from msgspec.structs import replace

import flyq
from flyq.client.api import Client
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, open_connection
from flyq.records.builder import encode_batch
from flyq.records.formats.compression import codec_number
from flyq.records.header import iter_headers
from flyq.records.message import StoredRecord
from tests.support.brokers import journal_writes
from tests.support.brokers.journal_writes import PARTITIONS
from tests.support.commands import environment
from tests.support.kafka.batches import CODECS, fetch_batches, kafka_batch, kafka_records, produce_batch
from tests.support.waiting import until

MIXED = flyq.TopicPartition("mixed", 0)
CONFIGS = {"index.secondary": "key,json:user", "segment.bytes": "16384", "retention.ms": "-1"}
BATCHES = list(itertools.product((2, 3), CODECS)) * 4
"""The format and codec of each batch."""
BATCH_SIZE = 50
COMMITTED = 1234


def record(offset: int) -> StoredRecord:
    """Keys and headers have bytes above 127, because C's `char` is signed only on x86-64."""
    value = None if offset % 97 == 0 else json.dumps({"user": offset % 7, "text": "x" * (offset % 300)}).encode()
    headers = (("größe", bytes([offset % 256])), ("empty", None))[: offset % 3]
    return StoredRecord(offset, 2**40 + offset, bytes([offset % 256, 255]), value, headers)


RECORDS = [record(offset) for offset in range(len(BATCHES) * BATCH_SIZE)]


@contextlib.asynccontextmanager
async def running(data: Path, log: Path, ending: str) -> AsyncIterator[tuple[Client, Address]]:
    """Run a broker, and end it with `stop` or `kill`."""
    command = [sys.executable, "-m", "flyq", "serve", "--port=0", f"--data-dir={data}"]
    variables = environment(FLYQ_STORAGE__SECONDARY_INDEX_MEMORY="20000")  # so that indexes are written to files
    with log.open("w") as output:
        broker = await asyncio.create_subprocess_exec(*command, env=variables, stdout=output, stderr=output)
    try:
        async with asyncio.timeout(240):
            while not (ready := re.search(r"ready at (.+):(\d+)\n", log.read_text())):
                assert broker.returncode is None, "the broker did not start"
                await asyncio.sleep(0.1)
            host, port = ready.groups()
            async with flyq.connect(f"{host}:{port}") as client:
                [description] = (await client.admin.describe_brokers()).values()
                assert description.accelerator
                assert description.compiled_core or platform.machine() != "aarch64"
                yield client, Address(host, int(port))
            broker.send_signal(signal.SIGKILL if ending == "kill" else signal.SIGTERM)
            assert await broker.wait() == (-signal.SIGKILL if ending == "kill" else 0)
    finally:
        if broker.returncode is None:
            broker.kill()
            await broker.wait()
        sys.stderr.write(log.read_text())


async def write(directory: Path, ending: str) -> int:
    data = directory / "data"
    async with running(data, directory / "writer.log", ending) as (client, address):
        await client.admin.create_topics(
            {MIXED.topic: {"num_partitions": 1, "configs": CONFIGS}, "t": {"num_partitions": PARTITIONS}}
        )
        await _write_batches(client, address)
        values = await _write_small_records(client, data / "append-journal")
        await client.admin.reset_group_offsets("readers", {MIXED: COMMITTED})
    (directory / "values.json").write_text(json.dumps(values))
    if ending == "kill":
        # As after a power failure, only the append journal has each partition's last record.
        for segment in data.glob("t-*/*.log"):
            stored, last = segment.read_bytes(), values[-1].encode()
            assert last in stored
            segment.write_bytes(stored.replace(last, bytes(len(last))))
    return len(RECORDS) + PARTITIONS * len(values)


async def _write_batches(client: Client, address: Address) -> None:
    [state] = await client.admin.describe_partitions([MIXED.topic])
    with contextlib.closing(await open_connection(address, Login(), client_id="", ssl=None, timeout=60)) as connection:
        for number, (magic, codec) in enumerate(BATCHES):
            records = RECORDS[number * BATCH_SIZE :][:BATCH_SIZE]
            if magic == 2:
                batch = kafka_batch([replace(r, offset=r.offset % BATCH_SIZE) for r in records], codec)
            else:
                columns = zip(*[(r.timestamp, r.key, r.value, r.headers) for r in records], strict=True)
                batch = encode_batch(*columns, codec=codec_number(codec))
            await produce_batch(connection, state.topic_id, batch)

    async def is_indexed() -> bool:
        indexes = [found.index for found in await client.admin.describe_indexes([state])]
        return sum(bool(index.files) and index.indexed_to == len(RECORDS) for index in indexes) == 2

    await until(is_indexed)


async def _write_small_records(client: Client, journal: Path) -> list[str]:
    """Write the same values to each partition of `t`, until the journal has the last one. Return the visible ones."""
    async with client.producer(transactional_id="writer") as producer:
        with contextlib.suppress(KeyError):
            async with producer.transaction():
                await journal_writes.write(producer, b"aborted")
                raise KeyError
        async with producer.transaction():
            await journal_writes.write(producer, b"committed")
    values = ["committed"]
    async with client.producer() as producer:
        while not journal.exists() or journal.read_bytes().count(values[-1].encode()) < PARTITIONS:
            values.append(f"<{len(values)}>")
            await journal_writes.write(producer, values[-1].encode())
    return values


async def read(directory: Path, ending: str) -> int:
    data, log = directory / "data", directory / "reader.log"
    index_files = _sealed_indexes(data)
    assert len(index_files) >= 10
    async with running(data, log, "stop") as (client, address):
        assert (await client.admin.group_offsets("readers"))[MIXED].offset == COMMITTED
        count = await _read_batches(client, address)
        await _use_indexes(client)
        count += await _read_small_records(client, json.loads((directory / "values.json").read_text()))
        assert not any((await client.admin.describe_health()).values())
    # A broker rebuilds an index that it cannot read, and would still answer correctly.
    assert _sealed_indexes(data) == index_files
    problems = [line for line in log.read_text().splitlines() if "WARNING" in line or "ERROR" in line]
    assert ["entries of the append journal" in line for line in problems] == [True] * (ending == "kill"), problems
    subprocess.run([sys.executable, "-m", "flyq", "log", "verify", "--deep", data], stdout=sys.stderr, check=True)
    return count


def _sealed_indexes(data: Path) -> dict[Path, int]:
    """Return when each offset and time index of a sealed segment was written."""
    sealed = sorted(data.glob("mixed-0/*.log"))[:-1]
    paths = [segment.with_suffix(suffix) for segment in sealed for suffix in (".index", ".timeindex")]
    return {path: path.stat().st_mtime_ns for path in paths}


def _stored(found: flyq.ConsumerRecord) -> StoredRecord:
    return StoredRecord(found.offset, found.timestamp, found.key, found.value, tuple(found.headers))


async def _read_batches(client: Client, address: Address) -> int:
    [state] = await client.admin.describe_partitions([MIXED.topic])
    with contextlib.closing(await open_connection(address, Login(), client_id="", ssl=None, timeout=60)) as connection:
        headers = [header for _, header in iter_headers(await fetch_batches(connection, state.topic_id, 2, 3))]
        assert [(h.magic, h.codec) for h in headers] == [(magic, codec_number(codec)) for magic, codec in BATCHES]
        assert kafka_records(await fetch_batches(connection, state.topic_id, 2)) == RECORDS
    async with client.consumer(MIXED.topic, auto_offset_reset="earliest") as consumer:
        records = [_stored(await consumer.getone()) for _ in RECORDS]
    assert records == RECORDS
    return len(records)


async def _use_indexes(client: Client) -> None:
    key = RECORDS[200].key
    for field, term, expected in (
        ("key", key, [r for r in RECORDS if r.key == key]),
        ("json:user", b"3", [r for r in RECORDS if r.value and r.offset % 7 == 3]),
    ):
        assert [_stored(r) async for r in client.lookup(MIXED.topic, field, term, newest_first=False)] == expected
    async with client.consumer(MIXED.topic) as consumer:
        for wanted in RECORDS[::333]:
            assert (await consumer.offsets_for_times({MIXED: wanted.timestamp}))[MIXED].offset == wanted.offset
    checks = await client.admin.verify_indexes(await client.admin.describe_partitions([MIXED.topic]))
    assert len(checks) == 3 and not any(check.faults or check.error for check in checks), checks


async def _read_small_records(client: Client, values: list[str]) -> int:
    found: dict[int, list[str]] = {number: [] for number in range(PARTITIONS)}
    # Each partition also has an aborted record and two markers.
    ends = [state.high_watermark for state in await client.admin.describe_partitions(["t"])]
    assert ends == [len(values) + 3] * PARTITIONS, ends
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        for _ in range(PARTITIONS * len(values)):
            one = await consumer.getone()
            found[one.partition].append(one.value.decode())
    assert found == dict.fromkeys(found, values)
    return sum(map(len, found.values()))


if __name__ == "__main__":
    action, ending, directory = sys.argv[1:]
    print(platform.machine(), asyncio.run({"write": write, "read": read}[action](Path(directory), ending)))
