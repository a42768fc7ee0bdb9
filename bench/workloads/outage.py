"""outage: the time from killing a broker (SIGKILL) until a record sent after the kill is acknowledged.

A client sends a record every 10 ms. A standalone broker is restarted immediately. In a cluster, the partition leader is
killed and stays down. The client is kept while it retries by itself, and is replaced as soon as a record fails.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress

from bench.flyq_cluster import running_cluster
from bench.flyq_server import running
from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.systems.system import Send
from bench.workloads.paced import flyq_sender
from deploy.cluster_help import free_ports
from flyq.client.api import connect

PAUSE = 0.01
PATIENCE = 300.0
VALUE = bytes(100)
TOPIC = "outage"

Open = Callable[[], AbstractAsyncContextManager[Send]]


async def acknowledged(send: Send) -> None:
    """Send a record every 10 ms until one is acknowledged. Raises what the first that fails ends with."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def settle(error: BaseException | None) -> None:
        if not ended.done():
            ended.set_exception(error) if error else ended.set_result(None)

    def done(error: BaseException | None) -> None:
        loop.call_soon_threadsafe(settle, error)

    while not ended.done():
        send(VALUE, done)
        await asyncio.wait((ended,), timeout=PAUSE)
    ended.result()


@asynccontextmanager
async def broken(client: AbstractAsyncContextManager[Send]) -> AsyncIterator[Send]:
    """A client that may complain at its end: its broker was killed."""
    send = await client.__aenter__()
    try:
        yield send
    finally:
        with suppress(Exception):
            await client.__aexit__(None, None, None)


@contextmanager
def without_logs() -> Iterator[None]:
    """Clients say a lot about a broker that is gone."""
    logging.disable()
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


async def time_without_service(
    client: Open, kill: Callable[[], Awaitable[None]], settle_seconds: float
) -> Sequence[Figure]:
    """One kill, some time after the first record. All clients that were needed end when the clock has stopped."""
    async with AsyncExitStack() as stack:
        stack.enter_context(without_logs())
        first = await stack.enter_async_context(broken(client()))
        await acknowledged(first)
        await asyncio.sleep(settle_seconds)
        begin = time.perf_counter()
        await kill()
        send: Send | None = first
        async with asyncio.timeout(PATIENCE):
            while True:
                try:
                    if send is None:
                        send = await stack.enter_async_context(broken(client()))
                    await acknowledged(send)
                    return [Figure("ms", (time.perf_counter() - begin) * 1000)]
                except Exception:
                    send = None
                await asyncio.sleep(PAUSE)


async def of_one(options: Options) -> Sequence[Figure]:
    """`flyq dev`, killed and started again."""
    [port] = free_ports(1)
    async with running(options, port) as server:
        await make_topic(server.address)
        client = functools.partial(flyq_sender, server.address, TOPIC)
        return await time_without_service(client, server.crash, options.settle_seconds)


async def of_cluster(options: Options) -> Sequence[Figure]:
    """The leader of the partition, killed."""
    async with running_cluster(options) as cluster:
        await make_topic(cluster.address)
        leader = await cluster.leader_of(TOPIC)
        client = functools.partial(flyq_sender, cluster.address, TOPIC)
        figures = await time_without_service(client, functools.partial(cluster.kill, leader), options.settle_seconds)
        await cluster.kill()  # a clean stop would wait for the one that is gone
        return figures


async def make_topic(address: str) -> None:
    """Of one partition, with defaults."""
    async with connect(address, client_id="bench") as client:
        await client.admin.create_topics({TOPIC: {"num_partitions": 1}})


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """New brokers every time."""
    key = Key("outage", "flyq", options.client("send_nowait"), options.nodes, "all", "fsync")
    yield [Case(key, functools.partial(of_one if options.nodes == 1 else of_cluster, options), warm_up=False)]


PROVIDERS = [Provider("outage", "flyq", flyq_cases)]
