"""Rows that Django stores and publishes. Django's settings are global, so it runs in a process of its own."""

import subprocess
import sys

import pytest

from tests.support.commands import START_SECONDS, environment

pytestmark = pytest.mark.slow

SET_UP = """
import sys, django, django.conf, django.core.management, django.db.transaction, flyq.outbox
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.conf.settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["flyq.outbox.django"])
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from flyq.outbox.django import DjangoStore, publish
"""

REJECTED_ROWS = """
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

FAILED_INSERT = """
from django.db import DatabaseError, connection, transaction
from flyq.outbox.django.models import Record

with connection.cursor() as cursor:
    cursor.execute(
        "CREATE TRIGGER refuse BEFORE INSERT ON flyq_outbox WHEN NEW.topic = 'refused' "
        "BEGIN SELECT RAISE(ABORT, 'refused'); END"
    )
with transaction.atomic():
    publish("kept", "x")
with transaction.atomic():
    publish("undone", "x")
    try:
        publish("refused", "x")
    except DatabaseError:
        pass
[row] = Record.objects.all()
print(row.topic, row.key, row.value, row.token.version, row.created_at <= django.utils.timezone.now())
"""


def test_a_failed_insert_undoes_its_transaction_even_if_the_error_is_caught():
    command = [sys.executable, "-c", SET_UP + FAILED_INSERT]
    output = subprocess.check_output(command, env=environment(), text=True, timeout=START_SECONDS)
    assert output == "kept None b'x' 4 True\n"


def test_a_rejected_row_stays_and_delays_only_its_key(flyq_broker):
    command = [sys.executable, "-c", SET_UP + REJECTED_ROWS, flyq_broker.bootstrap_servers]
    subprocess.run(command, env=environment(), check=True, timeout=START_SECONDS)
    for topic, expected in {
        "text": b"null empty large text",
        "null": b"text null empty large",
        "empty": b"text null large empty",
        "missing": b"x",
    }.items():
        assert [record.value[:5] for record in flyq_broker.read_records(topic)] == expected.split()
