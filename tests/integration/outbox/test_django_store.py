"""Rejected rows with the Django store. Django's settings are global, so it runs in a process of its own."""

import subprocess
import sys

import pytest

from tests.support.commands import START_SECONDS, environment

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, django, django.conf, django.core.management, django.db.transaction, flyq.outbox
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.conf.settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["flyq.outbox.django"])
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from flyq.outbox.django import DjangoStore, publish

keys = {"text": "k", "null": None, "empty": ""}
with django.db.transaction.atomic():
    publish("missing", "x")
    for topic, rejected_key in keys.items():
        publish(topic, "large" * 9000, key=rejected_key)
        for name, key in keys.items():
            publish(topic, name, key=key)
with flyq.sync.connect(sys.argv[1]) as client:
    client.admin.create_topics({topic: {"num_partitions": 1, "configs": {"max.message.bytes": 9000}} for topic in keys})
    try:
        flyq.outbox.publish_pending(client, DjangoStore())
    except flyq.errors.FlyqError:
        client.admin.create_topics(["missing"])
        client.admin.alter_topics({topic: {"set": {"max.message.bytes": 100_000}} for topic in keys})
        flyq.outbox.publish_pending(client, DjangoStore())
"""


def test_a_rejected_row_stays_and_delays_only_its_key(flyq_broker):
    command = [sys.executable, "-c", PROGRAM, flyq_broker.bootstrap_servers]
    subprocess.run(command, env=environment(), check=True, timeout=START_SECONDS)
    for topic, expected in {
        "text": b"null empty large text",
        "null": b"text null empty large",
        "empty": b"text null large empty",
        "missing": b"x",
    }.items():
        assert [record.value[:5] for record in flyq_broker.read_records(topic)] == expected.split()
