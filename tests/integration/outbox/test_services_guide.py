"""Runs the examples of docs/guides/services.md as they are written."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import flyq
from flyq.outbox import apublish_pending
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables
from tests.support.commands import ROOT, START_SECONDS, environment

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guides/services.md").read_text()
# test_web_request_guide.py runs the third, and table/test_guides.py the next four.
DJANGO, SQLALCHEMY, _, _, _, _, _, HANDLER = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
RELAY, WORKER, LETTERS = re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL)

SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
INSTALLED_APPS = ["flyq.outbox.django"]
"""
PLACE_ORDER = """
import django, django.core.management
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from django.db import connection, models
from shop.views import place

class Order(models.Model):
    id = models.AutoField(primary_key=True)
    customer_id = models.IntegerField()
    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Order)
place(Order(customer_id=7))
"""


def commands(block):
    return [shlex.split(line, comments=True) for line in block.replace("\\\n", "").splitlines()]


def test_a_django_order_becomes_an_invoice(flyq_broker, tmp_path):
    def run(*command):
        subprocess.run([sys.executable, *command], cwd=tmp_path, env=env, check=True, timeout=START_SECONDS)

    (tmp_path / "shop").mkdir()
    for name, text in {"__init__": "", "settings": SETTINGS, "views": DJANGO, "handlers": HANDLER}.items():
        (tmp_path / f"shop/{name}.py").write_text(text)
    create_topics, (_, export), relay = commands(RELAY)
    env = environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers, **dict([export.split("=")]))
    run("-m", *create_topics)
    run("-c", PLACE_ORDER)
    with ExitStack() as stack:
        for command in (relay, *commands(WORKER)):
            process = subprocess.Popen([sys.executable, "-m", *command], cwd=tmp_path, env=env)
            stack.callback(stack.enter_context(process).kill)
        [invoice] = flyq_broker.read_records("invoices", 1, timeout=START_SECONDS)
    assert (invoice.key, json.loads(invoice.value)) == (b"7", {"id": 1})
    for command in commands(LETTERS):
        run("-m", *command)


async def test_a_sqlalchemy_order_is_published(flyq_broker, tmp_path):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)
        customer_id: Mapped[int]

    add_tables(Base.metadata)
    exec(SQLALCHEMY, example := {})
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    try:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        async with AsyncSession(engine) as session, flyq.connect(flyq_broker.bootstrap_servers) as client:
            await client.admin.create_topics(["orders"])
            await example["place"](session, Order(customer_id=7))
            await apublish_pending(client, SqlAlchemyStore(engine))
    finally:
        await engine.dispose()
    [order] = await flyq_broker.aio.read_records("orders")
    assert (order.key, json.loads(order.value)) == (b"7", {"id": 1})
