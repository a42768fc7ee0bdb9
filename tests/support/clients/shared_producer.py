"""A program whose threads, tasks and handlers share one producer, and rely on `flush` to report their failures.

Threads and tasks copy the file `input` to the topic `out`, and handlers copy the topic `in`, which has `sys.argv[1]`
records. Some records first go to a topic that refuses them, and reach `out` only if their sender's flush raises.
"""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flyq
from flyq.errors import DeliveryFailed

THREADS = TASKS = 8
OTHER_WORK_SECONDS = 0.02


def send(producer, key, value):
    return producer.send_nowait("small" if int(value[:6]) % 23 == 0 else "out", value, key=key)


def confirm(producer, delivery, key, value):
    try:
        producer.flush()
    except DeliveryFailed:
        if delivery.exception() is not None:
            producer.send_and_wait("out", value, key=key)


def copy_in_thread(producer, records):
    for key, value in records:
        delivery = send(producer, key, value)
        time.sleep(OTHER_WORK_SECONDS)
        confirm(producer, delivery, key, value)


async def copy_in_tasks(producer, shares):
    async def copy(records):
        for key, value in records:
            delivery = send(producer, key, value)
            await asyncio.sleep(OTHER_WORK_SECONDS)
            await asyncio.to_thread(confirm, producer, delivery, key, value)

    await asyncio.gather(*map(copy, shares))


def copy_in_handlers(client, producer, count):
    def handle(record):
        copy_in_thread(producer, [(record.key, record.value)])
        handled.add((record.partition, record.offset))
        if len(handled) == count:
            consumer.close()

    handled = set()
    with client.consumer("in", group_id="copiers") as consumer:
        consumer.run(handle, concurrency=8)


def main():
    shares = [[] for _ in range(THREADS + TASKS)]
    for key, value in map(bytes.split, Path("input").read_bytes().splitlines()):
        shares[hash(key) % len(shares)].append((key, value))
    with (
        flyq.sync.connect(**flyq.connection_settings()) as client,
        client.producer() as producer,
        ThreadPoolExecutor(THREADS + 1) as pool,
    ):
        copies = [pool.submit(copy_in_thread, producer, share) for share in shares[:THREADS]]
        copies.append(pool.submit(asyncio.run, copy_in_tasks(producer, shares[THREADS:])))
        copy_in_handlers(client, producer, int(sys.argv[1]))
        for each in copies:
            each.result()


if __name__ == "__main__":
    main()
