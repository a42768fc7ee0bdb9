"""Replaying dead letters, against sending their records."""

from __future__ import annotations

import json
import random

from bench.uses.row import Programs, Setup
from flyq import TopicPartition

_SOURCE, _LETTERS, _GROUP = "orders", "orders.dlq", "billing"
_LETTERS_PER_CALL = 500
_PARTITIONS = 6
_TRACEBACK = 'Traceback (most recent call last):\n  File "billing.py", line 17, in charge\n' * 5


def replay(setup: Setup) -> Programs:
    client, calls, rng = setup.client, setup.count(20), random.Random(0)
    client.admin.create_topics({_SOURCE: {"num_partitions": _PARTITIONS}})
    client.admin.create_topics({f"{_LETTERS}.{call}": {"num_partitions": 1} for call in range(calls)})
    client.admin.reset_group_offsets(_GROUP, {TopicPartition(_SOURCE, 0): 0})
    records = [
        (b"%d" % number, json.dumps({"id": number, "note": rng.randbytes(80).hex()}).encode())
        for number in range(_LETTERS_PER_CALL)
    ]
    waiting: list[list[str]] = []

    def write_letters() -> None:
        """Each call gets a topic of its own, because a replay also reads the other waiting letters."""
        if waiting:
            return
        with client.producer() as producer:
            for call in range(calls):
                sent = [
                    producer.send(f"{_LETTERS}.{call}", value, key=key, headers=_headers(offset))
                    for offset, (key, value) in enumerate(records)
                ]
                waiting.append([f"0:{each.result().offset}" for each in sent])

    def replay_all() -> int:
        done = [
            client.admin.replay_dead_letters(f"{_LETTERS}.{call}", ids, groups="failed")
            for call, ids in enumerate(waiting)
        ]
        waiting.clear()
        return sum(result.records for result in done)

    def send_all() -> int:
        with client.producer() as producer:
            for _ in range(calls):
                for key, value in records:
                    producer.send(_SOURCE, value, key=key, headers={"source": "web"})
                producer.flush()
        return calls * len(records)

    return Programs(replay_all, send_all, lambda written: written == calls * len(records), write_letters)


def _headers(offset: int) -> dict[str, str]:
    failure = {"topic": _SOURCE, "partition": offset % _PARTITIONS, "offset": offset, "timestamp": 5, "attempts": 3}
    failure |= {"error": "KeyError: 'price'", "group": _GROUP, "traceback": _TRACEBACK}
    return {"source": "web"} | {f"flyq-{name}": str(value) for name, value in failure.items()}
