"""The outbox and its examples on PostgreSQL, with real relay, web, worker and broker processes."""

import asyncio
import contextlib
import itertools
import json
import re
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import httpx
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import flyq
from flyq.cli.outbox.stores import open_store
from flyq.errors import UsageError
from flyq.host.ports import free_ports
from flyq.outbox import apublish_pending, publish_pending
from flyq.outbox.relay import Relay
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables, apublish, publish
from tests.support.applications.outbox import execute, open_outbox, save, waiting
from tests.support.commands import ROOT, environment
from tests.support.network.silent_proxy import SilentProxy
from tests.support.programs.pgbouncer import pgbouncer
from tests.support.programs.postgres import Postgres
from tests.support.waiting import block_until

pytestmark = pytest.mark.privileged
EXAMPLE = ROOT / "examples" / "django_orders"


@pytest.fixture(scope="module")
def postgres(tmp_path_factory):
    server = Postgres(tmp_path_factory.mktemp("postgres"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def engine(postgres):
    url = f"postgresql+psycopg://test@127.0.0.1:{postgres.port}/{postgres.create_database()}"
    engine, metadata = sa.create_engine(url, pool_pre_ping=True), sa.MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def spawn(tmp_path):
    """Start a Python module, whose output goes to the file `log` of the returned process."""
    processes = []

    def spawn(command, cwd=EXAMPLE, **variables):
        log = tmp_path / f"{len(processes)}.log"
        with log.open("w") as output:
            arguments = [sys.executable, "-m", *command.split()]
            process = subprocess.Popen(arguments, cwd=cwd, env=environment(**variables), stdout=output, stderr=output)
        process.log = log
        processes.append(process)
        return process

    yield spawn
    for process in processes:
        process.kill()
        process.wait()
        print(process.args, process.log.read_text()[-3000:], sep="\n")


def scalar(engine, query):
    with engine.connect() as connection:
        return connection.scalar(sa.text(query))


def test_a_row_that_commits_after_a_higher_id_is_published(engine, flyq_broker):
    flyq_broker.create_topic("orders")
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, engine.connect() as one, engine.connect() as two:
        publish(one, "orders", "id 1")
        publish(two, "orders", "id 2")
        for connection in (two, one):
            connection.commit()
            publish_pending(client, SqlAlchemyStore(engine))
    assert [record.value for record in flyq_broker.read_records("orders")] == [b"id 2", b"id 1"]


async def test_async_sessions_and_autocommit(engine):
    async_engine = create_async_engine(engine.url)
    async with AsyncSession(async_engine) as session, session.begin():
        with pytest.raises(UsageError, match="await apublish"):
            publish(session, "orders", "not awaited")
        await apublish(session, "orders", "awaited")
    await async_engine.dispose()
    with engine.connect() as connection, pytest.raises(UsageError, match="autocommit"):
        publish(connection.execution_options(isolation_level="AUTOCOMMIT"), "orders", "alone")
    assert [row.value for row in SqlAlchemyStore(engine).oldest(9, ["t"], [("orders", b"k"), ("t", None)])] == [
        b"awaited"
    ]


@pytest.mark.parametrize("scheme", ["postgres", "postgresql+asyncpg"])
async def test_a_relay_replaces_a_connection_that_stops_responding(engine, flyq_broker, monkeypatch, caplog, scheme):
    async def connect():
        return client

    monkeypatch.setattr("flyq.outbox.database.TIMEOUT_SECONDS", 2)
    await flyq_broker.aio.create_topic("orders")
    async with SilentProxy(engine.url.port) as proxy, flyq.connect(flyq_broker.bootstrap_servers) as client:
        url = f"{scheme}://test@127.0.0.1:{proxy.port}/{engine.url.database}?sslmode=disable"
        relay = Relay(connect, open_store(None, None, url)[1], 20)
        running = asyncio.create_task(relay.run())
        for value in ("before", "after"):
            proxy.silence()
            save(engine, value)
            await asyncio.to_thread(block_until, lambda: waiting(engine) == 0, seconds=180)
        async with relay.database._lock:  # an abandoned call would outlive the test
            running.cancel()
            await asyncio.wait([running])
    assert [record.value for record in await flyq_broker.aio.read_records("orders")] == [b"before", b"after"]
    assert "did not respond" in caplog.text


@pytest.fixture(scope="module")
def pooler(postgres, tmp_path_factory):
    with pgbouncer(tmp_path_factory.mktemp("pgbouncer"), postgres.port) as port:
        yield port


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_the_relays_store_works_through_pgbouncer(engine, pooler, flyq_broker, driver):
    await flyq_broker.aio.create_topic("orders")
    store = open_store(None, None, str(engine.url.set(drivername=f"postgresql+{driver}", port=pooler)))[1]
    save(engine, *(values := [b"%d" % number for number in range(20)]))
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await apublish_pending(client, store)
    for _ in range(10):  # psycopg prepares a statement that is repeated without a rollback in between
        assert await store.call_in_loop(store.delete, [1], [uuid4()]) == 0
    await store.call_in_loop(store.disconnect)
    assert [record.value for record in await flyq_broker.aio.read_records("orders")] == values


def test_the_location_depends_on_the_database_but_not_on_the_user(postgres, engine):
    with postgres.connect("postgres") as connection:
        connection.execute("CREATE USER app")
    urls = engine.url, engine.url.set(username="app"), engine.url.set(database="postgres")
    own, same, other = (SqlAlchemyStore(sa.create_engine(url, poolclass=sa.NullPool)).location() for url in urls)
    assert own == same != other and "system" in own


@pytest.mark.extended
def test_the_fastapi_example(postgres, spawn):
    url = f"postgresql+asyncpg://test@127.0.0.1:{postgres.port}/{postgres.create_database()}"
    tests = spawn("pytest -p no:cacheprovider", EXAMPLE.with_name("fastapi_orders"), TEST_DATABASE_URL=url)
    assert tests.wait(300) == 0


@pytest.mark.heavy
def test_a_django_relay_reports_a_blocked_row_everywhere(engine, flyq_broker, spawn, tmp_path):
    url, [port] = engine.url, free_ports(1)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.database, "HOST": url.host, "PORT": url.port}
    settings = {
        "INSTALLED_APPS": ["flyq.outbox.django"],
        "DATABASES": {"default": database | {"USER": url.username}},
        "FLYQ_CONNECTION": {"BOOTSTRAP_SERVERS": flyq_broker.bootstrap_servers},
        "LOGGING": {"version": 1},
    }
    (tmp_path / "settings.py").write_text("\n".join(f"{name} = {value}" for name, value in settings.items()))

    def run(command):
        return spawn(f"flyq outbox {command}", tmp_path, DJANGO_SETTINGS_MODULE="settings")

    def get(path):
        return httpx.get(f"http://127.0.0.1:{port}{path}", trust_env=False, timeout=60).text

    def metrics():
        return {name: float(value) for name, value in re.findall(r"flyq_outbox_(\w+){.*} (.+)", get("/metrics"))}

    save(engine, "a", "b", topic="missing")
    relay = run(f"relay --listen 127.0.0.1:{port}")
    block_until(lambda: "row 1 of flyq_outbox cannot be published to missing" in relay.log.read_text(), seconds=180)
    block_until(
        lambda: metrics().items() >= {"waiting_rows": 2, "blocked_rows": 1, "relay_active": 1}.items(), seconds=180
    )
    assert metrics()["oldest_row_seconds"] > 0 and get("/livez") == get("/readyz") == "ok\n"
    flyq_broker.read_records(re.search(r"flyq-outbox-\w+", get("/metrics"))[0], 2)  # the checkpoint with the reason
    assert (status := run("status")).wait() == 10
    assert re.search(r"1 +missing +its topic +there is no topic", status.log.read_text())

    flyq_broker.create_topic("missing")
    block_until(lambda: metrics().items() >= {"published_rows_total": 2, "blocked_rows": 0}.items(), seconds=180)
    # The command reads the checkpoint, which the relay writes after its metrics have changed.
    status = block_until(lambda: (process := run("status --format json")).wait() == 0 and process, seconds=180)
    assert json.loads(status.log.read_text()).items() >= {"relays": 1, "waiting_rows": 0, "blocked_rows": 0}.items()
    relay.terminate()
    assert relay.wait(120) == 0


@pytest.mark.heavy
def test_two_relays_publish_each_row_once_and_in_order_through_crashes(postgres, engine, flyq_cluster, spawn):
    flyq_cluster.create_topic("orders", partitions=3)
    with engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE accounts AS SELECT id, 0 AS version FROM generate_series(0, 4) id"))
    stop = threading.Event()

    def write(stride):
        update = sa.text("UPDATE accounts SET version = version + 1 WHERE id = :id RETURNING version")
        for number in itertools.count(0, stride):
            with contextlib.suppress(sa.exc.OperationalError), engine.connect() as connection:
                publish(connection, "orders", str(connection.scalar(update, {"id": number % 5})), key=str(number % 5))
                stop.wait(0.01 * stride)  # other writers commit higher ids meanwhile
                (connection.commit if number % 7 else connection.rollback)()
            if stop.is_set():
                return

    def start_relay():
        relay = spawn(
            f"flyq outbox relay --poll-ms 1 -b {flyq_cluster.bootstrap_servers}", DATABASE_URL=str(engine.url)
        )
        block_until(lambda: "joining" in relay.log.read_text(), seconds=180)
        return relay

    def wait_for_progress():
        flyq_cluster.read_records("orders", scalar(engine, "SELECT sum(version) FROM accounts") + 20, timeout=180)

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(stop.set)
        first = start_relay()
        writers = [pool.submit(write, stride) for stride in (1, 2, 3)]
        wait_for_progress()
        second = start_relay()
        first.kill()
        wait_for_progress()
        third = start_relay()
        second.send_signal(signal.SIGSTOP)
        flyq_cluster.kill(leader := flyq_cluster.leader("orders"))
        wait_for_progress()
        second.send_signal(signal.SIGCONT)
        flyq_cluster.restart(leader)
        flyq_cluster.kill(flyq_cluster.leader("orders", 1))
        postgres.stop()
        postgres.start()
        wait_for_progress()
    for writer in writers:
        writer.result()
    block_until(lambda: scalar(engine, "SELECT count(*) = 0 FROM flyq_outbox"), seconds=180)

    published = defaultdict(list)
    for record in flyq_cluster.read_records("orders", scalar(engine, "SELECT sum(version) FROM accounts")):
        published[int(record.key)].append(int(record.value))
    versions = scalar(engine, "SELECT array_agg(version ORDER BY id) FROM accounts")
    assert published == {key: list(range(1, last + 1)) for key, last in enumerate(versions)}
    for relay in (second, third):
        relay.terminate()
        assert relay.wait(120) == 0


TRACED_SETTINGS = """
import atexit, json, os
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from shop.settings import *

exporter, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

@atexit.register
def write_spans():
    with open(f"{os.path.dirname(__file__)}/{os.getpid()}.spans", "w") as file:
        json.dump([(span.context.trace_id, span.name) for span in exporter.get_finished_spans()], file)
"""
TRACED_WSGI = """
from opentelemetry.instrumentation.django import DjangoInstrumentor
DjangoInstrumentor().instrument()
from shop.wsgi import application
"""


@pytest.mark.extended
def test_the_django_example_handles_every_order_through_an_outage(postgres, flyq_cluster, spawn, tmp_path):
    connection = {"BOOTSTRAP_SERVERS": flyq_cluster.bootstrap_servers}
    (tmp_path / "traced_settings.py").write_text(f"{TRACED_SETTINGS}\nFLYQ_CONNECTION = {connection}")
    (tmp_path / "traced_wsgi.py").write_text(TRACED_WSGI)
    database, ports = postgres.create_database(), free_ports(2)
    variables = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "test", "PGDATABASE": database}
    variables |= {
        "DJANGO_SETTINGS_MODULE": "traced_settings",
        "PYTHONPATH": f"{ROOT}:{tmp_path}",
        "HOME": str(tmp_path),
    }
    assert spawn("django migrate", **variables).wait() == 0
    flyq_cluster.create_topic("orders", partitions=3)
    commands = [
        f"gunicorn traced_wsgi --workers 2 --worker-class {kind} --timeout 180 --bind 127.0.0.1:{port}"
        for kind, port in zip(("sync", "gevent"), ports, strict=True)
    ]
    commands += ["flyq outbox relay", "flyq worker shop.handlers:create_invoice --topic orders --group billing"]
    processes = [spawn(command, **variables) for command in commands]
    block_until(lambda: all("Listening at" in process.log.read_text() for process in processes[:2]), seconds=180)
    saved = []

    with (
        httpx.Client(timeout=180, trust_env=False) as http,
        ThreadPoolExecutor(8) as pool,
        postgres.connect(database) as db,
    ):

        def order(number):
            body = {"customer": f"customer-{number % 7}", "cents": 100 + number}
            url = f"http://127.0.0.1:{ports[number % 2]}/orders"
            return http.post(url, json=body, headers={"Connection": "close"}).raise_for_status().json()["id"]

        def is_every_order_handled():
            return sorted(saved) == [row[0] for row in db.execute("SELECT order_id FROM shop_invoice ORDER BY 1")]

        saved += pool.map(order, range(20))
        block_until(is_every_order_handled, seconds=180)
        during = pool.map(order, range(40))
        saved.append(next(during))
        for broker in flyq_cluster.broker_ids:
            flyq_cluster.kill(broker)
        saved += [*during, *pool.map(order, range(20))]
        for broker in flyq_cluster.broker_ids:
            flyq_cluster.restart(broker)
        saved += pool.map(order, range(20))
        block_until(is_every_order_handled, seconds=180)

    for process in processes:
        process.terminate()
    assert [process.wait(120) for process in processes] == [0] * 4
    assert len(flyq_cluster.read_records("orders")) == len(saved) == 100
    traces = defaultdict(set)
    for path in tmp_path.glob("*.spans"):
        for trace_id, name in json.loads(path.read_text()):
            if name.endswith("orders"):
                traces[trace_id].add(name)
    assert list(traces.values()) == [{"POST orders", "send orders", "process orders"}] * len(saved)


@pytest.mark.parametrize("steps", ["copy publish", "publish copy", "publish"])
def test_a_commit_is_refused_only_if_postgresql_confirms_that_the_row_has_no_data(engine, steps):
    audit = sa.create_engine("sqlite://")
    execute(engine, "CREATE TABLE prices (cents int)")
    execute(audit, "CREATE TABLE entries (id)")
    outcome = contextlib.nullcontext() if "copy" in steps else pytest.raises(UsageError, match="commit separately")
    with outcome, Session(engine) as session, session.begin():
        for step in steps.split():
            if step == "publish":
                publish(session, "prices", "imported")
            else:
                with session.connection().connection.cursor().copy("COPY prices FROM STDIN") as copy:
                    copy.write_row([1])
        session.execute(sa.text("INSERT INTO entries VALUES (1)"), bind_arguments={"bind": audit})
    assert waiting(engine) == len(execute(audit, "SELECT * FROM entries")) == ("copy" in steps)
    audit.dispose()


@pytest.mark.parametrize("statement", ["SELECT 1", "SELECT 1 / 0", "INSERT INTO prices VALUES (1)"])
def test_the_row_follows_only_a_write_that_preceded_the_first_publish(engine, statement, tmp_path):
    primary = open_outbox(f"sqlite:///{tmp_path}/primary")
    execute(engine, "CREATE TABLE prices (cents int)")

    class Router(Session):
        def get_bind(self, **_):
            return primary if self._flushing else engine

    with Router() as session, session.begin():
        with contextlib.suppress(sa.exc.DataError):
            session.execute(sa.text(statement))
        publish(session, "prices", "1")
    assert (waiting(engine), waiting(primary)) == ((1, 0) if "INSERT" in statement else (0, 1))
