"""Copies high temperatures from `readings` to `alerts`: `python alerts.py localhost:9092`."""

import contextlib
import json
import sys
import threading

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

MAX_CELSIUS = 80


def check_delivery(error: KafkaError | None, message: Message) -> None:
    if error:
        raise KafkaException(error)


def run(bootstrap_servers: str, stop: threading.Event) -> None:
    servers = {"bootstrap.servers": bootstrap_servers}
    producer = Producer({**servers, "enable.idempotence": True})
    consumer = Consumer(
        {**servers, "group.id": "alerting", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    with contextlib.closing(consumer):
        consumer.subscribe(["readings"])
        while not stop.is_set():
            message = consumer.poll(0.1)
            if message is None:
                continue
            if message.error():
                raise KafkaException(message.error())
            value = message.value()
            if value and json.loads(value)["celsius"] > MAX_CELSIUS:
                producer.produce("alerts", value, message.key(), headers=message.headers(), on_delivery=check_delivery)
                producer.flush()  # before the commit, so that no alert is lost
            consumer.commit(message=message, asynchronous=False)


if __name__ == "__main__":
    run(sys.argv[1], threading.Event())
