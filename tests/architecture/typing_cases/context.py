"""The names that the documentation's fragments use without defining them."""

import asyncio
import contextvars
import json
import os
import signal
import sys
from datetime import datetime, timedelta
from typing import Any, cast

import pytest

import flyq
from flyq.outbox.django import publish
from flyq.testing import FlyqBroker, FlyqCluster

__all__ = [
    "INSTALLED_APPS",
    "FlyqBroker",
    "FlyqCluster",
    "Order",
    "asyncio",
    "client",
    "consumer",
    "contextvars",
    "datetime",
    "flyq",
    "flyq_broker",
    "handle",
    "json",
    "order",
    "os",
    "producer",
    "publish",
    "pytest",
    "run_application",
    "send_invoice",
    "signal",
    "sys",
    "timedelta",
    "transaction",
    "worker",
]

INSTALLED_APPS: list[str] = []
client = flyq.connect("localhost:7171")
producer = client.producer()
consumer = client.consumer("orders", group_id="billing")
worker = client.worker("emails", group_id="senders")
flyq_broker = cast(FlyqBroker, None)

# Django has no type annotations.
order: Any
send_invoice: Any
transaction: Any


class Order:
    id: int


async def handle(record: flyq.ConsumerRecord) -> None: ...


def run_application(bootstrap_servers: str, kafka_bootstrap_servers: str) -> None: ...
