"""Measure the cost of TLS and access control: `python -m bench.security`.

Produce and consume 1 KiB records in plaintext, over TLS as the administrator, and over TLS as a user with 500 ACLs.
Then measure logins per second and the time to disconnect a deleted user.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.flyq_server import running
from bench.options import Options, Stop
from bench.payload import SHAPES, value_lists
from bench.secure_broker import Target, secure_broker
from bench.workloads.consume import RECORDS, getmany
from bench.workloads.produce import send_many
from bench.workloads.topics import fill, new_topic
from flyq.client.api import Client, connect
from flyq.client.cluster.login import Login
from flyq.model.security import Acl, Operation, ResourceKind

SHAPE = SHAPES["1KiB"]
RULED = Login("ruled", "password of the ruled")
RULES = 500
Connect = Callable[[], Client]


async def produced(admin: Connect, user: Connect, options: Options) -> float:
    """Records a second; the administrator makes the topic."""
    lists, stop = value_lists(SHAPE.value, SHAPE.records), Stop(options, SHAPE.value)
    async with (
        admin() as maker,
        new_topic(maker, options.partitions, "fsync") as topic,
        user() as client,
        client.producer(acks="all", batch_size=SHAPE.batch_size) as producer,
    ):
        await producer.send_and_wait(topic.name, b"first")
        await send_many(producer, topic.name, lists, stop)
        return stop.sent / stop.elapsed()


async def consumed(admin: Connect, user: Connect, options: Options) -> float:
    """Records a second."""
    async with (
        admin() as maker,
        new_topic(maker, options.partitions, "os") as topic,
        user() as client,
        client.consumer(topic.name, auto_offset_reset="earliest") as consumer,
    ):
        total = await fill(maker, topic, SHAPE, options.scaled(RECORDS["1KiB"], 1))
        begin = time.perf_counter()
        await getmany(consumer, total)
        return total / (time.perf_counter() - begin)


async def log_ins(target: Target, seconds: float) -> float:
    """A second, eight at a time."""
    count, end = 0, time.perf_counter() + seconds

    async def one() -> None:
        nonlocal count
        while time.perf_counter() < end:
            (await target.open(target.admin)).abort()
            count += 1

    await asyncio.gather(*(one() for _ in range(8)))
    return count / seconds


async def revoked(target: Target) -> float:
    """Seconds from the answer that a user is deleted until the end of his connection."""
    login = Login("leaver", "password of the leaver")
    async with target.connect() as client:
        await client.admin.create_user(login.user, login.password)
        connection = await target.open(login)
        await client.admin.delete_user(login.user)
        begin = time.perf_counter()
        await connection.closed
        return time.perf_counter() - begin


async def rule(target: Target) -> None:
    """A user with many rights, the last of which lets him work."""
    async with target.connect() as client:
        await client.admin.create_user(RULED.user, RULED.password)
        rules = [
            Acl(f"User:{RULED.user}", Operation.READ, ResourceKind.TOPIC, f"other-{number}") for number in range(RULES)
        ]
        rights = (Operation.READ, Operation.WRITE, Operation.DESCRIBE)
        rules += [Acl(f"User:{RULED.user}", right, ResourceKind.TOPIC, "bench-", prefix=True) for right in rights]
        await client.admin.alter_acls(rules)


async def measure(directory: Path, runs: int, seconds: float) -> None:
    """All of it, printed."""
    options = Options(directory, runs=runs, seconds=seconds)
    async with running(options) as plain, secure_broker(directory / "secure") as (target, _):
        await rule(target)

        def open_door() -> Client:
            return connect(plain.address)

        doors: dict[str, tuple[Connect, Connect]] = {
            "plain text, no users": (open_door, open_door),
            "TLS, administrator": (target.connect, target.connect),
            f"TLS, {RULES} rules": (target.connect, lambda: target.connect(RULED)),
        }
        for what, once in (("produce", produced), ("consume", consumed)):
            found: dict[str, list[float]] = {name: [] for name in doors}
            for number in range(runs + 1):
                for name, (admin, user) in doors.items():
                    rate = await once(admin, user, options)
                    if number:  # the first warms up
                        found[name].append(rate)
            usual = statistics.median(found["plain text, no users"])
            for name, rates in found.items():
                middle = statistics.median(rates)
                print(f"{what}  {name:<22} {middle:>10,.0f} records/s  {middle / usual:6.1%}", flush=True)
        print(f"log-ins: {await log_ins(target, 3 * seconds):.0f} a second")
        print(f"a deleted user is out after {max([await revoked(target) for _ in range(5)]) * 1000:.0f} ms at most")


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flyq-security-") as directory:
        asyncio.run(measure(Path(directory), options.runs, options.seconds))


if __name__ == "__main__":
    main()
