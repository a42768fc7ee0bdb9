"""Sending models with a union, and the commands that read and write records with schemas, including their start."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jsonschema_rs
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import flyq
from bench.uses import schema_script
from bench.uses.row import Programs, Setup
from bench.uses.schema_orders import Order, UntaggedOrder, generate

Format = Literal["avro", "json"]
_TOPIC = "orders"
_SENT, _READ_OR_WRITTEN = 10_000, 50_000


def _send(setup: Setup, serializer: Any, orders: list[Order]) -> None:
    with setup.client.producer(value_serializer=serializer) as producer:
        for order in orders:
            producer.send(_TOPIC, order)


def _fill(setup: Setup, form: Format, orders: list[Order]) -> Any:
    """Create the topic, register the orders' schema and send them. Return the codec."""
    setup.client.admin.create_topics({_TOPIC: {"num_partitions": 1}})
    codec = flyq.codecs.schema(type(orders[0]), format=form)
    _send(setup, codec, orders)
    return codec


def _repeats_the_topic(setup: Setup) -> Callable[[object], bool]:
    """Return a check that each program has appended the same bytes as the topic has now."""
    expected = [record.value for batch in setup.client.read(_TOPIC) for record in batch.records]
    partition, ends = flyq.TopicPartition(_TOPIC, 0), [len(expected)]

    def check(_: object) -> bool:
        with setup.client.consumer() as consumer:
            added = [record.value for record in consumer.backwards(len(expected), partition)]
            ends.append(consumer.end_offsets([partition])[partition])
        return added[::-1] == expected and ends[-1] - ends[-2] == len(expected)

    return check


def _serializer_by_hand(setup: Setup, form: Format, example: Order) -> Callable[[Any], Any]:
    version = schema_script.latest_version(setup.address, _TOPIC)
    if form == "avro":
        context = SerializationContext(_TOPIC, MessageField.VALUE)
        with SchemaRegistryClient({"url": f"http://{setup.address}/registry"}) as registry:
            write = AvroSerializer(registry, version["schema"], lambda order, _: order.model_dump())
            write(example, context)  # only the first call needs the registry
        return lambda order: write(order, context)
    prefix, validator = version["id"].to_bytes(5), jsonschema_rs.validator_for(json.loads(version["schema"]))

    def dump_and_validate(order: Order) -> Any:
        payload = order.model_dump_json().encode()
        validator.validate(json.loads(payload))
        return prefix + payload

    return dump_and_validate


def send(model: type[Order], form: Format, setup: Setup) -> Programs:
    orders = generate(model, setup.count(_SENT))
    codec = _fill(setup, form, orders)
    by_hand = _serializer_by_hand(setup, form, orders[0])
    return Programs(
        partial(_send, setup, codec, orders), partial(_send, setup, by_hand, orders), _repeats_the_topic(setup)
    )


def _python(setup: Setup, *arguments: str, source: Path = Path(os.devnull)) -> Callable[[], bytes]:
    """Return what runs Python with its default buffering, and with cached bytecode, as after an installation."""
    environment = dict(os.environ, PYTHONUNBUFFERED="", PYTHONDONTWRITEBYTECODE="")
    environment["PYTHONPYCACHEPREFIX"] = str(setup.directory / "bytecode")

    def run() -> bytes:
        with source.open("rb") as stdin:
            return subprocess.check_output([sys.executable, *arguments], stdin=stdin, env=environment)

    return run


def _after_first_run(use: Callable[[], bytes], by_hand: Callable[[], bytes], check: Callable[[Any], bool]) -> Programs:
    """The first run of each program compiles its modules."""
    if not (check(use()) and check(by_hand())):
        raise SystemExit("a command or its script gave a wrong result")
    return Programs(use, by_hand, check)


def _command(setup: Setup, name: str, *options: str) -> list[str]:
    return ["-m", "flyq", name, _TOPIC, "-b", setup.address, *options]


def _script(setup: Setup, action: str) -> list[str]:
    return ["-P", schema_script.__file__, action, setup.address, setup.kafka_address, _TOPIC]


def _reading(setup: Setup, form: Format, count: int, action: str) -> Programs:
    orders = generate(UntaggedOrder, count)
    _fill(setup, form, orders)
    expected = [order.model_dump() for order in orders]
    return _after_first_run(
        _python(setup, *_command(setup, "consume", "-o", "start", "-n", str(count))),
        _python(setup, *_script(setup, action)),
        lambda output: list(map(json.loads, output.splitlines())) == expected,
    )


def consume(form: Format, setup: Setup) -> Programs:
    return _reading(setup, form, setup.count(_READ_OR_WRITTEN), "consume")


def consume_one(setup: Setup) -> Programs:
    return _reading(setup, "avro", 1, "first")


def produce(form: Format, setup: Setup) -> Programs:
    orders = generate(UntaggedOrder, setup.count(_READ_OR_WRITTEN))
    _fill(setup, form, orders)
    source = setup.directory / "orders.jsonl"
    source.write_text("".join(order.model_dump_json() + "\n" for order in orders))
    return _after_first_run(
        _python(setup, *_command(setup, "produce"), source=source),
        _python(setup, *_script(setup, "produce"), source=source),
        _repeats_the_topic(setup),
    )
