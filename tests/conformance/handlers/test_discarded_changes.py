"""A Flask handler's database changes are stored, or its attempt fails with an error that names `context_scope`."""

import asyncio
import gc
import logging
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from uuid import uuid4

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy

import flyq
from flyq.client.handlers.frameworks.discarded_changes import ChangeWatch
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

COUNT = 8
INSERT = "insert into item (amount) values (1)"
db = SQLAlchemy()


class Item(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    amount = db.Column(db.Integer)


def fail_once():
    if flyq.current_attempt().number == 1:
        raise ConnectionError


def increment():
    flask.g.loaded.amount += 1


def insert_with_sqlite():
    flask.g.db = sqlite3.connect(db.engine.url.database)
    flask.g.db.execute(INSERT)


STEPS = {
    "add": lambda: db.session.add(Item(amount=1)),
    "bulk": lambda: db.session.bulk_save_objects([Item(amount=1)]),
    "sql": lambda: db.session.execute(sa.text(INSERT)),
    "update": lambda: setattr(db.session.get(Item, 1), "amount", 1),
    "same_value": lambda: setattr(db.session.get(Item, 1), "amount", 0),
    "no_match": lambda: db.session.execute(sa.delete(Item).where(Item.id < 0)),
    "select": lambda: db.session.scalars(sa.select(Item)).all(),
    "autocommit": lambda: db.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"}),
    "savepoint": db.session.begin_nested,
    "release": lambda: db.session().get_nested_transaction().commit(),
    "undo": lambda: db.session().get_nested_transaction().rollback(),
    "flush": db.session.flush,
    "commit": db.session.commit,
    "rollback": db.session.rollback,
    "fail_once": fail_once,
    "increment": increment,
    "merge": lambda: db.session.merge(flask.g.loaded),
    "sqlite": insert_with_sqlite,
    "sqlite_commit": lambda: flask.g.db.commit(),
    "sqlite_close": lambda: flask.g.db.close(),
}


def perform(steps):
    for step in steps.split():
        STEPS[step]()


@pytest.fixture
def run(broker, tmp_path, caplog):
    async def run(program, source="group", concurrency=1, **options):
        """Run `HANDLER STEPS / TEARDOWN STEPS / CALLER'S STEPS`, and return the stored sum and the errors.

        The errors are the logged ones, and then those of the dead letters.
        """
        steps, teardown, afterwards, *_ = f"{program}//".split("/")
        app.teardown_appcontext(lambda _: None if flask.g._get_current_object() is caller.g else perform(teardown))
        with app.app_context() as caller, ThreadPoolExecutor(concurrency) as pool:
            db.create_all()
            db.session.add(Item(amount=0))
            db.session.commit()
            flask.g.loaded = db.session.get(Item, 1)
            options |= {"concurrency": concurrency, "retry": flyq.Retry(2, "1ms"), "dead_letter_topic": dead}
            async with flyq.connect(broker.bootstrap_servers) as client, asyncio.TaskGroup() as tasks:
                if source == "queue":
                    reader = client.worker(name, group_id=name)
                else:
                    reader = client.consumer(name, group_id=name, auto_commit_interval_ms=100)
                async with reader:
                    tasks.create_task(reader.run(lambda _: perform(steps), executor=pool, **options))
                    await broker.aio.wait_for_group(name, name, timeout=HANG_SECONDS)
            perform(afterwards)
        with closing(sqlite3.connect(tmp_path / "db")) as connection:
            [total] = connection.execute("select sum(amount) from item").fetchone()
        errors = [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]
        return total, errors + [str(letter.headers) for letter in await broker.aio.read_records(dead)]

    name, app = uuid4().hex, flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path / 'db'}"
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"poolclass": sa.NullPool, "connect_args": {"check_same_thread": False}}
    db.init_app(app)
    dead = f"{name}-dead"
    broker.create_topic(name, 1)
    broker.create_topic(dead, 1)
    with flyq.sync.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send_many(name, [b"v"] * COUNT)
    return run


@pytest.mark.parametrize(
    "program",
    [
        "add",
        "add flush",
        "commit add",
        "add / rollback",
        "bulk",
        "sql",
        "update",
        "sql savepoint undo",
        "no_match savepoint sql release",
        "sqlite / sqlite_close",
    ],
)
async def test_discarded_changes_fail_the_attempt(run, program):
    total, errors = await run(program)
    assert total == 0 and len(errors) == COUNT
    assert all("UsageError" in error and "context_scope" in error for error in errors)


@pytest.mark.parametrize(
    "program",
    [
        "increment commit",
        "increment / commit",
        "increment commit // rollback commit",
        "increment commit // savepoint release",
    ],
)
async def test_changes_that_the_caller_discards_log_an_error(run, program):
    total, errors = await run(program)
    assert total == 0 and 0 < len(errors) < COUNT
    assert "-0 offset 0: " in errors[0] and "context_scope" in errors[0]


@pytest.mark.parametrize("source", ["group", "queue"])
@pytest.mark.parametrize("program", ["add", "increment commit"])
async def test_concurrent_calls_are_watched_too(run, source, program):
    total, errors = await run(program, source, concurrency=4)
    assert total == 0 and "context_scope" in errors[0]


@pytest.mark.parametrize(
    ("program", "total"),
    [
        ("add commit select", COUNT),
        ("add / commit", COUNT),
        ("sql / commit", COUNT),
        ("add flush fail_once commit", COUNT),
        ("autocommit sql", COUNT),
        ("increment merge commit", COUNT),
        ("increment commit // commit", COUNT),
        ("sqlite sqlite_commit / sqlite_close", COUNT),
        ("sqlite / sqlite_commit sqlite_close", COUNT),
        ("same_value no_match", 0),
        ("add flush rollback select", 0),
        ("savepoint sql undo", 0),
    ],
)
async def test_a_correct_handler_has_no_error(run, program, total):
    assert await run(program) == (total, [])


async def test_a_change_that_only_the_caller_can_store_logs_a_warning_at_once(run, caplog):
    await run("increment commit // commit")
    assert "-0 offset 0: " in caplog.text and "unless the caller of run() commits" in caplog.text


async def test_the_advice_works(run):
    assert await run("increment commit", context_scope="shared") == (COUNT, [])


@pytest.mark.parametrize("connect", [sa.orm.Session, sa.Engine.connect])
def test_a_dropped_connection_returns_to_its_pool_during_the_call(tmp_path, connect):
    def call():
        ChangeWatch(flask.Flask("shop"))
        connect(engine).execute(sa.text(INSERT))
        gc.collect()
        return engine.pool.checkedout()

    engine = sa.create_engine(f"sqlite:///{tmp_path / 'db'}", isolation_level="AUTOCOMMIT")
    db.metadata.create_all(engine)
    assert Context().run(call) == 0
    engine.dispose()
