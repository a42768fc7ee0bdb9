"""Each call of a handler gets its own copy of the context variables of the caller of `run`."""

import asyncio
import decimal
import multiprocessing
import sqlite3
import threading
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from contextvars import ContextVar
from uuid import uuid4

import flask
import pytest

import flyq
from flyq.client.handlers.call import current_call
from flyq.client.producer.failures.misuse import stop_current_run
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

COUNT = 30
SOURCES = pytest.mark.parametrize("source", ["group", "queue"])
OPTIONS = {"concurrency": 2, "retry": flyq.Retry(2, "1ms"), "dead_letter_topic": "dead"}
tenant = ContextVar("tenant", default="unset")
session = ContextVar("session", default="unset")


@pytest.fixture(autouse=True)
def topics(flyq_broker):
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        client.admin.create_topics({"in": {"num_partitions": 1}, "dead": {}})
        producer.send_many("in", [b"v"] * COUNT)


def reader_of(client, source):
    if source == "queue":
        return client.worker("in", group_id="g")
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", auto_commit_interval_ms=100)


class Expecting:
    """A handler that sends a record to the dead letters unless its variables have these values, and changes them."""

    def __init__(self, *values):
        self.values = values

    def __call__(self, record):
        if (tenant.get(), session.get()) != self.values:
            raise flyq.Fail(f"{tenant.get()}, {session.get()}")
        tenant.set("an earlier call's")
        session.set("an earlier call's")
        if record.offset == 5 and flyq.current_attempt().number == 1:
            raise ConnectionError


class OwnExecutor(Executor):
    def __init__(self):
        self.pool = ThreadPoolExecutor(1)
        self.submit, self.shutdown = self.pool.submit, self.pool.shutdown


EXECUTORS = {
    "none": (None, "the caller's", "unset"),
    "threads": (lambda: ThreadPoolExecutor(1), "the caller's", "unset"),
    "initializer": (lambda: ThreadPoolExecutor(1, None, session.set, ["own"]), "the caller's", "own"),
    "own": (OwnExecutor, "the caller's", "unset"),
    "processes": (lambda: ProcessPoolExecutor(1, multiprocessing.get_context("spawn")), "unset", "unset"),
}


def errors(broker):
    return [dict(letter.headers)["flyq-error"] for letter in broker.read_records("dead")]


@SOURCES
@pytest.mark.parametrize("executor", EXECUTORS)
async def test_asyncio(flyq_broker, source, executor):
    new_executor, *values = EXECUTORS[executor]
    tenant.set("the caller's")
    with ExitStack() as stack:
        pool = new_executor and stack.enter_context(new_executor())
        async with flyq.connect(flyq_broker.bootstrap_servers) as client:
            async with asyncio.TaskGroup() as tasks, reader_of(client, source) as reader:
                tasks.create_task(reader.run(Expecting(*values), executor=pool, **OPTIONS))
                await flyq_broker.aio.wait_for_group("g", "in", timeout=HANG_SECONDS)
            assert client.events.counts["dead_letter"] == 0, await asyncio.to_thread(errors, flyq_broker)


def run_to_end(broker, source, handler, **options):
    def close_when_finished():
        try:
            broker.wait_for_group("g", "in", timeout=HANG_SECONDS)
        finally:
            reader.close()

    with flyq.sync.connect(broker.bootstrap_servers) as client, reader_of(client, source) as reader:
        with ThreadPoolExecutor(1) as pool:
            closer = pool.submit(close_when_finished)
            token = tenant.set("the caller's")
            reader.run(handler, **OPTIONS | options)
            tenant.reset(token)
        closer.result()
    return errors(broker)


@SOURCES
def test_sync(flyq_broker, source):
    assert run_to_end(flyq_broker, source, Expecting("the caller's", "unset")) == []


@SOURCES
@pytest.mark.parametrize("executor", ["threads", "own"])
def test_a_call_has_a_copy_of_the_decimal_settings(flyq_broker, source, executor):
    def handle(record):
        seen.append(decimal.getcontext().prec)
        decimal.getcontext().prec = 3

    seen = []
    with decimal.localcontext(prec=7) as own, EXECUTORS[executor][0]() as pool:
        assert run_to_end(flyq_broker, source, handle, executor=pool) == []
    assert (seen, own.prec) == ([7] * COUNT, 7)


@SOURCES
def test_a_call_has_a_new_flask_context_with_the_values_of_the_caller(flyq_broker, source, tmp_path):
    app, g, ended = flask.Flask("shop"), flask.g, []

    @app.teardown_appcontext
    def close(error):
        ended.append((g.tenant, type(error)))
        for name in {"db", "file"}.intersection(g):
            g.pop(name).close()
        if g.tenant == 2:
            raise flyq.Fail("in teardown")

    def handle(record):
        assert (g.tenant, "db" in g, g.file.closed) == ("ada", False, False)
        g.tenant, g.db = record.offset, sqlite3.connect(":memory:")
        if record.offset == 0:
            raise flyq.Fail("in the handler")
        if record.offset == 1:
            app.app_context().push()

    with app.app_context():
        g.tenant, g.db, g.file = "ada", sqlite3.connect(":memory:"), (tmp_path / "file").open("w")
        assert sorted(run_to_end(flyq_broker, source, handle)) == [b"Fail: in teardown", b"Fail: in the handler"]
        assert sorted(ended) == [(0, flyq.Fail), *((offset, type(None)) for offset in range(1, COUNT))]
        assert g.db.execute("select 1").fetchone() == (1,)


def test_a_thread_keeps_the_flask_context_of_its_initializer(flyq_broker):
    app, seen = flask.Flask("shop"), []
    own = app.app_context()
    with app.app_context(), ThreadPoolExecutor(1, None, own.push) as pool:
        run_to_end(flyq_broker, "group", lambda _: seen.append(flask.g._get_current_object()), executor=pool)
    assert seen == [own.g] * COUNT


@SOURCES
def test_each_thread_keeps_its_own_client_of_a_django_cache(flyq_broker, source, monkeypatch):
    from django.core import cache

    def handle(record):
        seen.add((threading.get_ident(), cache.caches["default"]))

    backends = {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    monkeypatch.setattr(cache, "caches", cache.CacheHandler(backends))
    seen = set()
    handle(None)
    assert run_to_end(flyq_broker, source, handle) == []
    threads, clients = map(set, zip(*seen, strict=True))
    assert len(seen) == len(threads) == len(clients) > 1


def count_calls(record):
    assert (tenant.get(), flyq.current_attempt().limit) == ("unset", 2)
    session.set(session.get(0) + 1)


def state_of_thread():
    return session.get(), current_call.get(), stop_current_run.get()


@SOURCES
@pytest.mark.parametrize("executor", ["threads", "own", "processes"])
def test_a_context_for_each_thread(flyq_broker, source, executor):
    with EXECUTORS[executor][0]() as pool:
        assert run_to_end(flyq_broker, source, count_calls, executor=pool, context_scope="thread") == []
        assert pool.submit(state_of_thread).result() == (COUNT, None, None)


@SOURCES
async def test_an_unusable_context_scope_is_refused(flyq_broker, source):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client, reader_of(client, source) as reader:
        for scope, cause in (("thread", "needs a plain function"), ("task", "context_scope")):
            with pytest.raises(flyq.errors.UsageError, match=cause):
                await reader.run(count_calls, context_scope=scope, **OPTIONS)


@SOURCES
@pytest.mark.parametrize("options", [{"concurrency": 1}, {"context_scope": "shared"}], ids=["serial", "shared"])
def test_handlers_can_work_in_the_transaction_of_a_flask_command(flyq_broker, source, options):
    def handle(record):
        with lock:
            g.db.execute("insert into orders values (?)", [record.offset])
            g.count += 1

    g, lock = flask.g, threading.Lock()
    with flask.Flask("shop").app_context(), closing(sqlite3.connect(":memory:", check_same_thread=False)) as g.db:
        g.count = 0
        g.db.execute("create table orders (id)")
        assert run_to_end(flyq_broker, source, handle, **options) == []
        assert g.db.execute("select count(*) from orders").fetchone()[0] == g.count == COUNT


def test_using_the_connection_of_the_caller_names_the_option(flyq_broker, caplog):
    with flask.Flask("shop").app_context(), closing(sqlite3.connect(":memory:")) as flask.g.db:
        assert run_to_end(flyq_broker, "group", lambda _: flask.g.db)
    assert "g.db only with context_scope='shared'" in caplog.text


def test_replacing_a_value_of_the_caller_warns(flyq_broker, caplog):
    name = f"count_{uuid4().hex}"  # a process warns once for each name
    with flask.Flask("shop").app_context():
        setattr(flask.g, name, 0)
        assert run_to_end(flyq_broker, "group", lambda _: setattr(flask.g, name, 1), concurrency=2) == []
    assert 1 <= caplog.text.count(f"g.{name}") <= 2  # both threads may be the first
