"""The aiokafka application: `with_aiokafka PROPERTIES TOPIC`. The properties are librdkafka's."""

from __future__ import annotations

import asyncio
import ssl
import sys
from pathlib import Path

import aiohttp
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.abc import AbstractTokenProvider

from tests.identity_providers.python.numbers import produce_input

PROPERTIES = dict(line.split("=", 1) for line in Path(sys.argv[1]).read_text().splitlines())
TOPIC = sys.argv[2]


class ClientCredentials(AbstractTokenProvider):
    async def token(self) -> str:
        form = {
            "grant_type": "client_credentials",
            "client_id": PROPERTIES["sasl.oauthbearer.client.id"],
            "client_secret": PROPERTIES["sasl.oauthbearer.client.secret"],
        }
        async with aiohttp.request("POST", PROPERTIES["sasl.oauthbearer.token.endpoint.url"], data=form) as response:
            return (await response.json())["access_token"]


SETTINGS = {
    "bootstrap_servers": PROPERTIES["bootstrap.servers"],
    "security_protocol": "SASL_SSL",
    "ssl_context": ssl.create_default_context(cafile=PROPERTIES["ssl.ca.location"]),
    "sasl_mechanism": "OAUTHBEARER",
    "sasl_oauth_token_provider": ClientCredentials(),
}


async def produce() -> None:
    async with AIOKafkaProducer(**SETTINGS, enable_idempotence=True) as producer:
        await produce_input(producer.send, TOPIC)


async def consume() -> None:
    async with AIOKafkaConsumer(TOPIC, **SETTINGS, group_id=TOPIC, auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            print("consumed", int(record.value), flush=True)


async def main() -> None:
    await asyncio.gather(produce(), consume())


if __name__ == "__main__":
    asyncio.run(main())
