"""CPU time of client and broker to browse a topic, against that of a plain read: `python -m bench.browsing`."""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import accumulate
from pathlib import Path
from statistics import median

import aiohttp

from bench.flyq_cluster import running_cluster
from bench.headline.command import positive
from bench.options import Options
from bench.process import cpu_seconds
from bench.table import format_number, text_table
from flyq import Client, TopicPartition

HEADER = ("Row", "µs", "Compared with", "µs", "Ratio")
PARTITIONS = {"narrow": 1, "wide": 200}
_KEYS = 10_000
_CALLS_PER_TURN = 20

Work = Callable[[], Awaitable[int]]
"""Does some work, and returns the number of records or calls by which its cost is divided."""


async def fill(client: Client, topic: str, count: int) -> None:
    """Write JSON records of about 465 bytes with two headers and Zipf keys, and wait until they are indexed."""
    await client.admin.create_topics(
        {topic: {"num_partitions": PARTITIONS[topic], "configs": {"index.secondary": "header:trace-id"}}}
    )
    rng = random.Random(0)
    users = rng.choices(range(_KEYS), cum_weights=list(accumulate(1 / (rank + 1) for rank in range(_KEYS))), k=count)
    async with client.producer() as producer:
        for number, user in enumerate(users):
            value = json.dumps({"id": number, "user": user, "status": "paid", "note": rng.randbytes(205).hex()})
            headers = {"trace-id": f"trace-{number}", "source": "checkout"}
            await producer.send(topic, value.encode(), key=b"user-%d" % user, headers=headers)
    states = await client.admin.describe_partitions([topic])
    indexed = 0
    while indexed < count:
        await asyncio.sleep(0.1)
        indexed = sum(max(each.index.indexed_to, 0) for each in await client.admin.describe_indexes(states))


async def read(client: Client, topic: str, *, as_json: bool = False) -> int:
    count = 0
    async for batch in client.read(topic):
        for record in batch.records:
            count += 1
            if as_json:
                key, value = (record.key or b"").decode(), (record.value or b"").decode()
                headers = [(name, (content or b"").decode()) for name, content in record.headers]
                json.dumps({"offset": record.offset, "key": key, "value": value, "headers": headers})
    return count


async def pages(session: aiohttp.ClientSession, topic: str, *, follow: bool, **query: str) -> int:
    """Request pages of the default size. With `follow`, each continues at the previous one's cursor."""
    count = 0
    for _ in range(_CALLS_PER_TURN):
        async with session.get(f"/v1/topics/{topic}/records", params=query) as response:
            page = json.loads(await response.read())
        count += len(page["records"])
        if follow and page["more"]:
            query["cursor"] = page["cursor"]
    return count


async def backwards(client: Client, tps: list[TopicPartition], count: int) -> int:
    async with client.consumer() as consumer:
        return sum([1 async for _ in consumer.backwards(count, *tps)])


async def look_up(client: Client, topic: str) -> int:
    found = [record async for record in client.lookup(topic, "header:trace-id", "trace-7")]
    if len(found) != 1:
        raise SystemExit(f"the lookup found {len(found)} records instead of one")
    return 1


async def end_offsets(client: Client, tps: list[TopicPartition]) -> int:
    async with client.consumer() as consumer:
        for _ in range(_CALLS_PER_TURN):
            await consumer.end_offsets(tps)
    return _CALLS_PER_TURN


async def microseconds(work: Work, broker: int) -> float:
    before = time.process_time() + cpu_seconds(broker)
    count = await work()
    return (time.process_time() + cpu_seconds(broker) - before) / count * 1e6


async def measure(options: argparse.Namespace, directory: Path) -> list[tuple[str, ...]]:
    async with (
        running_cluster(Options(directory)) as cluster,
        cluster.connect() as client,
        aiohttp.ClientSession(f"http://{cluster.address}", raise_for_status=True) as session,
    ):
        for topic in PARTITIONS:
            await fill(client, topic, options.records)
        tps = [TopicPartition("wide", number) for number in range(PARTITIONS["wide"])]
        as_json = "read and json.dumps"
        rows: list[tuple[str, Work, str, Work]] = [
            ("HTTP, newest records", partial(pages, session, "narrow", follow=False, backwards="1"),
             as_json, partial(read, client, "narrow", as_json=True)),
            ("HTTP, pages of 200 partitions", partial(pages, session, "wide", follow=True),
             as_json, partial(read, client, "wide", as_json=True)),
            ("backwards, 200 partitions", partial(backwards, client, tps, options.records // 2),
             "read", partial(read, client, "wide")),
            ("One lookup, 200 partitions", partial(look_up, client, "wide"),
             "end_offsets", partial(end_offsets, client, tps)),
        ]  # fmt: skip
        table: list[tuple[str, ...]] = []
        for name, work, bound_name, bound in rows:
            turns = [
                [await microseconds(each, cluster.pids[0]) for each in (work, bound)] for _ in range(options.turns)
            ]
            cost, bound_cost = (format_number(median(column)) for column in zip(*turns, strict=True))
            table.append((name, cost, bound_name, bound_cost, format_number(median(a / b for a, b in turns))))
        return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=positive(int), default=50_000, help="records per topic  [50000]")
    parser.add_argument("--turns", type=positive(int), default=7, help="turns of each row and its comparison  [7]")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory:
        print(text_table(HEADER, asyncio.run(measure(options, Path(directory))), right_aligned={1, 3, 4}))


if __name__ == "__main__":
    main()
