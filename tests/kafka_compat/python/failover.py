"""A producer and two consumers that run through a failover. See `tests/support/backup/applications.py`."""

import os
import sys
import threading

from confluent_kafka import Consumer, Producer, TopicPartition

address, topic = sys.argv[1:]


def report(event, error, message):
    os.write(1, (f"error {error}\n" if error else f"{event} {message.value().decode()}\n").encode())


def consume(role):
    consumer = Consumer({"bootstrap.servers": address, "group.id": f"rd-{role}", "auto.offset.reset": "earliest"})
    if role == "member":
        consumer.subscribe([topic])
    else:
        consumer.assign([TopicPartition(topic, 0)])
    while True:
        if (message := consumer.poll(1)) is not None:
            report(role, message.error(), message)


for name in "assigned", "member":
    threading.Thread(target=consume, args=[name], daemon=True).start()
producer = Producer({"bootstrap.servers": address, "enable.idempotence": True})
for line in sys.stdin:
    producer.produce(topic, line.strip(), on_delivery=lambda *result: report("acknowledged", *result))
    producer.flush()
