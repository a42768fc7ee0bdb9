"""Programs that use the outbox of 0.5.0 keep working, and other code in their process is unaffected."""

import gc
import subprocess
import sys
import weakref
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, scoped_session

from flyq.errors import UsageError
from flyq.outbox.sqlalchemy import apublish, publish
from tests.support.applications.outbox import execute, open_outbox, save, waiting
from tests.support.commands import START_SECONDS, environment
from tests.support.programs import newest_python
from tests.support.tracing import traced


class AuditBase(DeclarativeBase):
    pass


class Entry(AuditBase):
    __tablename__ = "entries"
    id = mapped_column(sa.Integer, primary_key=True)


@pytest.fixture
def shop(tmp_path):
    execute(engine := open_outbox(f"sqlite:///{tmp_path}/shop"), "CREATE TABLE prices (cents)")
    return engine


@pytest.fixture
def session(shop, tmp_path):
    AuditBase.metadata.create_all(audit := open_outbox(f"sqlite:///{tmp_path}/audit"))
    with Session(shop, binds={AuditBase: audit}) as session:
        yield session


@pytest.mark.parametrize("steps", ["load publish audit", "publish load audit", "audit publish load"])
def test_a_bulk_load_with_an_audit_row_commits(shop, session, steps, caplog):
    actions = {
        "load": lambda: session.connection().connection.cursor().execute("INSERT INTO prices VALUES (1)"),
        "publish": lambda: publish(session, "prices", "imported"),
        "audit": lambda: session.add(Entry()),
    }
    for _ in range(2):
        for step in steps.split():
            actions[step]()
        session.commit()
    assert (len(execute(shop, "SELECT * FROM prices")), waiting(shop)) == (2, 2)
    assert caplog.text.count("commit separately") == 1


def test_the_last_hook_of_a_commit_may_write_the_data(shop, session):
    session.add(Entry())
    publish(session, "prices", "imported")
    sa.event.listen(session, "before_commit", lambda _: session.execute(sa.text("INSERT INTO prices VALUES (1)")))
    session.commit()
    assert waiting(shop) == 1


def test_a_proxy_can_stand_for_several_sessions(shop):
    class Proxy:
        __class__ = Session

        def __getattr__(self, name):
            return getattr(current, name)

    proxy = Proxy()
    for _ in range(2):
        with pytest.raises(UsageError, match="was discarded"), Session(shop) as current:
            publish(proxy, "prices", "not committed")


def test_other_sessions_call_no_flyq_code(shop):
    save(shop, "1")
    with Session(shop) as session, traced() as modules:
        session.execute(sa.text("INSERT INTO prices VALUES (1)"))
        session.commit()
    packages = {module.partition(".")[0] for module in modules}
    assert "sqlalchemy" in packages and "flyq" not in packages
    assert not shop._has_events  # which selects SQLAlchemy's slower path, even without a listener


def test_a_session_and_its_connection_are_freed(shop):
    with Session(shop) as session, session.begin():
        publish(session, "prices", "1")
        references = [weakref.ref(session), weakref.ref(session.connection())]
    del session
    gc.collect()
    assert [reference() for reference in references] == [None, None]


SPECS = [None, Session, scoped_session, sa.Connection, AsyncSession, async_scoped_session, AsyncConnection]


@pytest.mark.parametrize("kind", [mock.Mock, mock.MagicMock, mock.AsyncMock, mock.NonCallableMock])
@pytest.mark.parametrize("spec", SPECS)
def test_a_mock_is_refused(kind, spec):
    session = kind(spec=spec)
    if spec is Session:  # ends a regression before it takes all memory
        session.flush.side_effect = session.get_transaction.side_effect = AssertionError
    with pytest.raises(UsageError, match=r"^publish\(\) needs a real session or connection, not a mock"):
        publish(session, "prices", "1")


@pytest.mark.parametrize("spec", [None, AsyncSession, AsyncConnection])
async def test_an_asynchronous_mock_is_accepted(spec):
    await apublish(session := mock.AsyncMock(spec=spec), "prices", "1")
    session.run_sync.assert_awaited_once()


STORED = "an outbox row is stored in the database 'default', but"
DJANGO = """
import logging, sys, django, django.conf, django.core.management
from django.db import connections, transaction

class Router:
    def db_for_write(self, model, **hints):
        return "routed" if model._meta.app_label == "contenttypes" else None

aliases = ["default", "routed", "other"]
django.conf.settings.configure(
    DATABASES={alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for alias in aliases},
    DATABASE_ROUTERS=[Router()],
    INSTALLED_APPS=["flyq.outbox.django", "django.contrib.contenttypes"],
    TASKS={"default": {"BACKEND": "flyq.tasks.django.Backend", "OPTIONS": {"OUTBOX": "default"}}},
)
django.setup()
for alias in aliases:
    django.core.management.call_command("migrate", database=alias, verbosity=0)
logging.basicConfig(stream=sys.stdout, format="%(message).90s")
"""
PUBLISH = """
from flyq.outbox.django import publish

print("chosen")
with transaction.atomic(), transaction.atomic("routed"):
    publish("orders", "1", using="routed")
for _ in range(2):
    print("plain")
    with transaction.atomic():
        publish("orders", "1")
    print("nested")
    with transaction.atomic(), transaction.atomic("other"):
        publish("orders", "1")
print(connections["default"].cursor().execute("SELECT count(*) FROM flyq_outbox").fetchone()[0])
"""


@pytest.mark.slow
def test_django_warns_once_for_each_database_that_may_have_the_data():
    command = [sys.executable, "-c", DJANGO + PUBLISH]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=START_SECONDS)
    assert result.stdout.splitlines() == [
        "chosen",
        "plain",
        f"{STORED} 'routed' receives the writes of contenttypes"[:90],
        "nested",
        f"{STORED} 'other' has an open transaction. They commit"[:90],
        "plain",
        "nested",
        "4",
    ], result.stderr


ENQUEUE = """
from jobs import job

print("alone")
job.enqueue()
for _ in range(2):
    print("other")
    with transaction.atomic("other"):
        job.enqueue()
    print("plain")
    with transaction.atomic():
        job.enqueue()
print(connections["default"].cursor().execute("SELECT count(*) FROM flyq_outbox").fetchone()[0])
"""


@pytest.mark.privileged
def test_the_task_backend_warns_like_publish(build_once, tmp_path):
    (tmp_path / "jobs.py").write_text("from django.tasks import task\n@task\ndef job(): pass")
    command = [newest_python.interpreter(build_once), "-c", DJANGO + ENQUEUE]
    result = subprocess.run(
        command, cwd=tmp_path, env=environment(PYTHONPATH=""), capture_output=True, text=True, timeout=START_SECONDS
    )
    assert result.stdout.splitlines() == [
        "alone",
        "other",
        f"{STORED} 'other' has an open transaction. They commit"[:90],
        "plain",
        f"{STORED} 'routed' receives the writes of contenttypes"[:90],
        "other",
        "plain",
        "5",
    ], result.stderr
