"""The confluent-kafka application: `with_librdkafka PROPERTIES TOPIC`."""

from __future__ import annotations

import sys
import threading
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

SETTINGS = dict(line.split("=", 1) for line in Path(sys.argv[1]).read_text().splitlines())
TOPIC = sys.argv[2]


def report(event: str, error: KafkaError | None, message: Message) -> None:
    if error:
        raise KafkaException(error)
    print(event, int(message.value()), flush=True)


def produce(producer: Producer) -> None:
    for number in map(int, sys.stdin):
        producer.produce(TOPIC, str(number), partition=number % 3)


def main() -> None:
    delivery = {"enable.idempotence": True, "on_delivery": lambda *result: report("acknowledged", *result)}
    producer = Producer(SETTINGS | delivery)
    threading.Thread(target=produce, args=(producer,), daemon=True).start()
    consumer = Consumer(SETTINGS | {"group.id": TOPIC, "auto.offset.reset": "earliest"})
    consumer.subscribe([TOPIC])
    while True:
        producer.poll(0)
        if (message := consumer.poll(0.1)) is not None:
            report("consumed", message.error(), message)


if __name__ == "__main__":
    main()
