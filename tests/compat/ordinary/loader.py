"""`loader.py FILE` loads a CSV file. It counts the rows that the broker refuses, and then exits with 3."""

import csv
import sys

import flyq
from flyq import codecs

with open(sys.argv[1], newline="") as file, flyq.sync.connect(**flyq.connection_settings()) as client:
    client.admin.create_topics({"refunds": {"configs": {"validators": "key-required"}}})
    with client.producer(value_serializer=codecs.json()) as producer:
        deliveries = [
            producer.send(row.pop("topic"), row, key=row.pop("customer").encode() or None)
            for row in csv.DictReader(file)
        ]
        refused = 0
        for delivery in deliveries:
            try:
                delivery.result()
            except flyq.FlyqError:
                refused += 1

print(f"{len(deliveries) - refused} loaded, {refused} refused")
sys.exit(3 if refused else 0)
