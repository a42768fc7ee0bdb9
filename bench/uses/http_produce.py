"""Producing over HTTP, against `send_many` of the same records."""

from __future__ import annotations

import json
import random
from urllib.request import Request, urlopen

from bench.uses.row import Programs, Setup

_TOPIC = "posted"
_RECORDS_PER_CALL = 500


def produce(setup: Setup) -> Programs:
    client, calls, rng = setup.client, setup.count(100), random.Random(0)
    client.admin.create_topics({_TOPIC: {"num_partitions": 6}})
    values = [
        {"id": number, "tags": ["a", "b"], "note": rng.randbytes(40).hex()} for number in range(_RECORDS_PER_CALL)
    ]
    headers, url = {"source": "web"}, f"http://{setup.address}/v1/topics/{_TOPIC}/records"

    def over_http() -> int:
        written = 0
        for _ in range(calls):
            body = json.dumps([{"key": str(value["id"]), "value": value, "headers": headers} for value in values])
            with urlopen(Request(url, body.encode(), {"Content-Type": "application/json"})) as response:
                written += len(json.load(response)["records"])
        return written

    def with_producer() -> int:
        written = 0
        with client.producer() as producer:
            for _ in range(calls):
                records = [(str(value["id"]).encode(), json.dumps(value).encode(), headers) for value in values]
                if producer.send_many(_TOPIC, records).first_error is None:
                    written += len(records)
        return written

    return Programs(over_http, with_producer, lambda written: written == calls * len(values))
