"""Sends a welcome email at once, and a reminder a day later.

With `flyq dev` running, `python emails.py` starts a worker, and `python emails.py ADDRESS...` signs users up.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import flyq
from flyq import codecs, sync

EMAILS, REMINDERS, DEAD_LETTERS = "emails", "reminders", "emails.dlq"
GROUP = "senders"
RETRY = flyq.Retry(attempts=10, backoff="200ms..1m", on=(ConnectionError, TimeoutError))


@dataclass(frozen=True)
class Email:
    to: str
    subject: str


CODEC = codecs.json(Email)


def create_topics(client: sync.Client, reminder_delay_ms: int = 86_400_000) -> None:
    delayed: flyq.TopicConfigs = {"share.delay.ms": reminder_delay_ms, "message.timestamp.type": "LogAppendTime"}
    topics: dict[str, flyq.TopicConfigs] = {EMAILS: {}, REMINDERS: delayed, DEAD_LETTERS: {}}
    for name, configs in topics.items():
        with suppress(flyq.errors.TopicExists):
            client.admin.create_topics({name: {"configs": configs}})


def sign_up(client: sync.Client, *addresses: str) -> None:
    with client.producer(value_serializer=CODEC) as producer:
        for address in addresses:
            producer.send_and_wait(EMAILS, Email(address, "Welcome"))
            producer.send_and_wait(REMINDERS, Email(address, "How is it going?"))


def work(client: sync.Client, deliver: Callable[[Email], None]) -> None:
    """Call `deliver` at least once for each email, until SIGTERM or until the client is closed."""

    def handle(record: flyq.ConsumerRecord[bytes, Email]) -> None:
        if record.value is not None:  # None is a tombstone
            deliver(record.value)

    with client.worker(EMAILS, REMINDERS, group_id=GROUP, value_deserializer=CODEC) as worker:
        worker.run(handle, concurrency=8, retry=RETRY, dead_letter_topic=DEAD_LETTERS)


if __name__ == "__main__":
    with sync.connect(os.environ.get("FLYQ_BOOTSTRAP_SERVERS", "localhost:7171")) as client:
        create_topics(client)
        if sys.argv[1:]:
            sign_up(client, *sys.argv[1:])
        else:
            work(client, print)
