"""recovery: the time to recover a killed broker's active segment of 1 GiB in 16 KiB batches, from the page cache.

- `scan`: open only that log, in this process. This checks all batch headers and CRCs, and rebuilds the index.
- `restart`: from launching `flyq dev` on the directory until the partition returns its end offset.
- `restart-10GiB` (only with --large): the same, with another 10 GiB in sealed segments.

The baseline reads the file and computes its CRC-32C. Each run uses a full copy of the killed broker's directory,
because writes through hard links would change the original.
"""

from __future__ import annotations

import functools
import os
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import fastcrc

from bench.flyq_server import FlyqServer
from bench.options import GIB, Options
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.workloads.cpu import batches_of_16_kib, raw_producer
from flyq.client.api import connect
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.ids import TopicPartition
from flyq.model.topic_config import TopicConfig
from flyq.storage.files.identity import read_identity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log

TOPIC = "recovery"
_MARGIN = 1 << 20
"""Bytes less than a whole segment, so that the segment is not sealed."""


async def crashed_directory(directory: Path, size: int) -> None:
    """Let a broker write `size` bytes in batches of 16 KiB into one partition, and kill it."""
    server = await FlyqServer.start(directory)
    try:
        async with connect(server.address, client_id="bench") as client:
            configs = {"flush.policy": "os"}
            await client.admin.create_topics({TOPIC: {"num_partitions": 1, "configs": configs}})
            async with raw_producer(server.address, TOPIC) as producer:
                batches = batches_of_16_kib()
                await producer.send(batches, max(size // len(batches[0]), 1))
    finally:
        await server.kill()


@asynccontextmanager
async def copy_of(crashed: Path, options: Options) -> AsyncIterator[Path]:
    """The folder as the crash left it."""
    with tempfile.TemporaryDirectory(prefix="recovery-", dir=options.directory) as directory:
        copy = Path(directory) / "data"
        shutil.copytree(crashed, copy)
        os.sync()
        yield copy


async def restart_once(crashed: Path, options: Options) -> Sequence[Figure]:
    """From exec until the partition is served."""
    partition = TopicPartition(TOPIC, 0)
    async with copy_of(crashed, options) as directory:
        begin = time.perf_counter()
        server = await FlyqServer.start(directory)
        try:
            async with connect(server.address, client_id="bench") as client:
                found = await client.admin.list_offsets({partition: "latest"})
                seconds = time.perf_counter() - begin
        finally:
            await server.kill()
    if found[partition].offset < 16:
        raise RuntimeError(f"the log ends at {found[partition].offset} after its recovery")
    return [Figure("ms", seconds * 1000)]


async def scan_once(crashed: Path, options: Options) -> Sequence[Figure]:
    """The log alone."""
    fs = OsFileSystem()
    async with copy_of(crashed, options) as directory:
        own = str(directory / f"{TOPIC}-0")
        identity = read_identity(fs, own)
        begin = time.perf_counter()
        log = Log.open(fs, own, identity, TopicConfig(), SystemClock(), recovery=RecoveryPoint())
        seconds = time.perf_counter() - begin
        end = log.log_end_offset
        log.close(clean=False)
    if end < 16:
        raise RuntimeError(f"the log ends at {end} after its recovery")
    return [Figure("ms", seconds * 1000)]


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Scan and restart, and the large restart if wanted."""
    with tempfile.TemporaryDirectory(prefix="crashed-", dir=options.directory) as directory:
        small = Path(directory) / "small"
        await crashed_directory(small, options.recovery_bytes - _MARGIN)
        sizes = [("restart", small)]
        if options.large:
            large = Path(directory) / "large"
            await crashed_directory(large, 10 * GIB + options.recovery_bytes - _MARGIN)
            sizes.append(("restart-10GiB", large))
        yield [
            Case(Key("recovery", "flyq", "scan"), functools.partial(scan_once, small, options), warm_up=False),
            *(
                Case(Key("recovery", "flyq", name), functools.partial(restart_once, data, options), warm_up=False)
                for name, data in sizes
            ),
        ]


@asynccontextmanager
async def limit_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Read the same number of bytes, and compute the CRC-32C of each 16 KiB."""
    with tempfile.NamedTemporaryFile(prefix="limit-", dir=options.directory) as file:
        for _ in range(max(options.recovery_bytes >> 20, 1)):
            file.write(os.urandom(1 << 20))
        file.flush()

        async def once() -> Sequence[Figure]:
            buffer = memoryview(bytearray(1 << 20))
            crc = fastcrc.crc32.iscsi
            at = 0
            begin = time.perf_counter()
            while count := os.preadv(file.fileno(), [buffer], at):
                for start in range(0, count, 16_384):
                    crc(buffer[start : start + 16_384])
                at += count
            return [Figure("ms", (time.perf_counter() - begin) * 1000)]

        yield [Case(Key("recovery", "limit", "read+crc"), once, warm_up=False)]


PROVIDERS = [Provider("recovery", "flyq", flyq_cases), Provider("recovery", "limit", limit_cases)]
