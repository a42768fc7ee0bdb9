"""The names that the documentation's fragments use without defining them."""

import asyncio
import json
import os
import signal
import sys
from typing import cast

import pytest

import flyq
from flyq.testing import FlyqBroker, FlyqCluster

__all__ = [
    "INSTALLED_APPS",
    "FlyqBroker",
    "FlyqCluster",
    "Order",
    "asyncio",
    "client",
    "consumer",
    "flyq",
    "flyq_broker",
    "handle",
    "json",
    "os",
    "producer",
    "pytest",
    "run_application",
    "signal",
    "sys",
]

INSTALLED_APPS: list[str] = []
client = flyq.connect("localhost:7171")
producer = client.producer()
consumer = client.consumer("orders", group_id="billing")
flyq_broker = cast(FlyqBroker, None)


class Order:
    id: int


async def handle(record: flyq.ConsumerRecord) -> None: ...


def run_application(bootstrap_servers: str, kafka_bootstrap_servers: str) -> None: ...
