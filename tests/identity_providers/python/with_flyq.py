"""FlyQ's producer as a program, and the handler for `flyq worker`. Both take their settings from FLYQ_CONFIG."""

from __future__ import annotations

import asyncio
import os
import sys

import flyq
from flyq.app.config import load_settings
from tests.identity_providers.python.numbers import produce_input


def handle(record: flyq.ConsumerRecord) -> None:
    os.write(sys.stdout.fileno(), b"consumed %s\n" % record.value)  # One write, because handlers run in threads.


async def produce(topic: str) -> None:
    settings = load_settings(os.environ["FLYQ_CONFIG"], os.environ, {}).section("client")
    login = {"token_url": settings.token_url, "user": settings.user, "password": settings.password}
    connecting = flyq.connect(settings.bootstrap_servers, ssl=settings.authority, **login)
    async with connecting as client, client.producer() as producer:
        await produce_input(producer.send, topic)


if __name__ == "__main__":
    asyncio.run(produce(sys.argv[1]))
