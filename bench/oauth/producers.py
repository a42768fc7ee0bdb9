"""The producers' processes. Each writes for a time slice whenever it is told to."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from multiprocessing.connection import Connection
from typing import NamedTuple

import flyq
from flyq.program.runtime import loop_factory

VALUE_BYTES = 200

Send = Callable[[list[bytes]], Awaitable[object]]
"""Sends values, and returns once all are acknowledged."""


class Job(NamedTuple):
    """What a producer writes, and how it logs in: with SCRAM, or as a client of `token_url` if that is set."""

    port: str
    records_per_request: int
    address: str
    authority: str
    topic: str
    user: str
    password: str
    token_url: str = ""


class Slice(NamedTuple):
    records: int
    seconds: float


@asynccontextmanager
async def _native(job: Job) -> AsyncIterator[Send]:
    login = {"user": job.user, "password": job.password, "token_url": job.token_url}
    async with flyq.connect(job.address, ssl=job.authority, **login) as client, client.producer() as producer:
        yield lambda values: producer.send_many(job.topic, values)


@asynccontextmanager
async def _kafka(job: Job) -> AsyncIterator[Send]:
    from confluent_kafka import Producer

    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": job.user, "sasl.password": job.password}
    if job.token_url:
        login = {
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": job.token_url,
            "sasl.oauthbearer.client.id": job.user,
            "sasl.oauthbearer.client.secret": job.password,
        }
    errors: list[object] = []
    producer = Producer(
        {
            "bootstrap.servers": job.address,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": job.authority,
            "enable.idempotence": True,
            "socket.nagle.disable": True,
            "linger.ms": 1000,  # so that only a full batch is sent
            "batch.num.messages": job.records_per_request,
            "on_delivery": lambda error, _: error and errors.append(error),
            **login,
        }
    )

    async def send(values: list[bytes]) -> None:
        for value in values:
            producer.produce(job.topic, value)
        producer.flush()
        if errors:
            raise RuntimeError(f"a record failed: {errors[0]}")

    yield send


PRODUCERS = {"native": _native, "kafka": _kafka}


def serve(job: Job, parent: Connection) -> None:
    """Respond to each number of seconds with a `Slice` of at least one request."""
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(job, parent))


async def _serve(job: Job, parent: Connection) -> None:
    values = [random.randbytes(VALUE_BYTES) for _ in range(job.records_per_request)]
    async with PRODUCERS[job.port](job) as send:
        # `recv` blocks the event loop, so that the client's background work counts in its slices.
        while True:
            seconds = parent.recv()
            began, records = time.perf_counter(), 0
            while not records or time.perf_counter() - began < seconds:
                await send(values)
                records += len(values)
            parent.send(Slice(records, time.perf_counter() - began))
