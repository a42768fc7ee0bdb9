"""The outbox on SQLite: what is published after rollbacks, crashes and rejected rows."""

import sqlite3
from random import Random

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import flyq
from flyq import codecs
from flyq.errors import FencedProducer, FlyqError, UsageError
from flyq.outbox import batching, publish_pending, publisher
from flyq.outbox.sqlalchemy import SqlAlchemyStore, publish
from tests.support.applications.outbox import execute, open_outbox, save


@pytest.fixture
def engine(tmp_path):
    return open_outbox(f"sqlite:///{tmp_path}/db")


@pytest.fixture
def client(flyq_broker):
    flyq_broker.create_topic("orders", configs={"max.message.bytes": 10_000})
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        yield client


def values(broker, topic="orders"):
    return [record.value[:3].decode() for record in broker.read_records(topic)]


@pytest.mark.slow
def test_only_committed_rows_are_published(engine, client, flyq_broker):
    with Session(engine) as session:
        publish(session, "orders", "rolled back")
        session.rollback()
        publish(session, "orders", None, key="é", headers=[("a", "1"), ("a", b"\xff"), ("b", None)])
        publish(session, "orders", b"")
        session.commit()
    publish_pending(client, SqlAlchemyStore(engine))
    assert [(r.key, r.value, list(r.headers)) for r in flyq_broker.read_records("orders")] == [
        ("é".encode(), None, [("a", b"1"), ("a", b"\xff"), ("b", None)]),
        (None, b"", []),
    ]


@pytest.mark.slow
def test_a_crash_before_the_deletion_repeats_nothing_and_a_reused_id_loses_nothing(engine, client, flyq_broker):
    class Crashing(SqlAlchemyStore):
        def delete(self, ids, tokens):
            raise KeyboardInterrupt

    save(engine, "a")
    with pytest.raises(KeyboardInterrupt):
        publish_pending(client, Crashing(engine))
    publish_pending(client, store := SqlAlchemyStore(engine))
    save(engine, "b")
    assert [row.id for row in store.oldest(9, (), ())] == [1]
    publish_pending(client, store)
    assert values(flyq_broker) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_crashes_between_the_statements_of_a_batch_repeat_and_lose_nothing(
    engine, client, flyq_broker, monkeypatch, seed
):
    class Crashing(SqlAlchemyStore):
        def delete(self, ids, tokens):
            if len(ids) == 3 and rng.random() < 0.2:
                raise KeyboardInterrupt
            return super().delete(ids, tokens)

    monkeypatch.setattr(publisher, "STATEMENT_ROWS", 3)
    rng, expected, store = Random(seed), [f"{number:03}" for number in range(100)], Crashing(engine)
    save(engine, *expected)
    crashes = 0
    while store.last_id() is not None:
        try:
            publish_pending(client, store)
        except KeyboardInterrupt:
            crashes += 1
    assert crashes and values(flyq_broker) == expected


@pytest.mark.slow
def test_a_full_batch_fits_the_parameter_limit_of_an_old_sqlite(engine, client, flyq_broker):
    engine.dispose()
    sa.event.listen(engine, "connect", lambda driver, _: driver.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999))
    expected = [(b"%d" % number, [("number", b"%d" % number)]) for number in range(2 * batching.MAX_ROWS + 100)]
    with engine.begin() as connection:
        for value, headers in expected:
            publish(connection, "orders", value, key="k", headers=headers)
    publish_pending(client, SqlAlchemyStore(engine))
    assert [(record.value, list(record.headers)) for record in flyq_broker.read_records("orders")] == expected


@pytest.mark.slow
def test_a_paused_relay_cannot_publish_what_it_read_before(engine, client, flyq_broker):
    class Paused(SqlAlchemyStore):
        def read(self, *arguments):
            rows = super().read(*arguments)
            publish_pending(client, SqlAlchemyStore(engine))
            return rows

    save(engine, "a", "b")
    with pytest.raises(FencedProducer):
        publish_pending(client, Paused(engine))
    assert values(flyq_broker) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "other_key"), [("k", None), ("", "k"), ("k" * 2000, "k" * 2001)], ids=["text", "empty", "long"]
)
def test_a_rejected_row_stays_and_delays_only_its_key(engine, client, flyq_broker, caplog, key, other_key):
    save(engine, "a", "b", "big" * 9000, "c", key=key)
    save(engine, "x", "y", topic="missing")
    save(engine, "d", key=other_key)
    with pytest.raises(FlyqError, match="missing"):
        publish_pending(client, SqlAlchemyStore(engine))
    assert values(flyq_broker) == ["a", "b", "d"]
    assert "row 3 of flyq_outbox" in caplog.text and "row 5 of flyq_outbox" in caplog.text

    flyq_broker.create_topic("missing")
    client.admin.alter_topics({"orders": {"set": {"max.message.bytes": 100_000}}})
    publish_pending(client, SqlAlchemyStore(engine))
    assert (values(flyq_broker), values(flyq_broker, "missing")) == (["a", "b", "d", "big", "c"], ["x", "y"])


@pytest.mark.slow
def test_a_row_that_a_validator_refuses_blocks_no_other_key(engine, client, flyq_broker, caplog):
    client.admin.alter_configs("orders", {"validators": "record-size:100"})
    for key, value in [("a", "a"), ("b", "big" * 50), ("c", "c")]:
        save(engine, value, key=key)
    with pytest.raises(FlyqError, match="record-size"):
        publish_pending(client, SqlAlchemyStore(engine))
    assert values(flyq_broker) == ["a", "c"] and "row 2 of flyq_outbox" in caplog.text


@pytest.mark.parametrize(
    "mistake",
    [
        {"topic": "a b"},
        {"topic": "__consumer_offsets"},
        {"value": {}},
        {"key": 1},
        {"headers": "ab"},
        {"headers": {"a": 1}},
    ],
)
def test_an_invalid_record_raises_in_the_applications_transaction(engine, mistake):
    with engine.begin() as connection, pytest.raises(FlyqError):
        publish(connection, **{"topic": "orders", "value": b""} | mistake)


def test_an_engine_is_not_a_transaction(engine):
    with pytest.raises(UsageError, match="Session or Connection"):
        publish(engine, "orders", b"")


@pytest.mark.slow
def test_a_row_that_cannot_be_published_delays_no_unrelated_row(engine, client, flyq_broker, monkeypatch):
    monkeypatch.setattr(publisher, "PAGE_ROWS", 3)
    changes = ["headers = x'ff'", "headers = x'05'", "headers = '{}'", "token = 'x'", "token = upper(token) || '-'"]
    changes += ["topic = 'a b'", "topic = '__consumer_offsets'", "value = zeroblob(20000)", "value = zeroblob(9999)"]
    for change in changes:
        save(engine, "bad", "ok", key=None)
        execute(engine, f"UPDATE flyq_outbox SET {change} WHERE id = (SELECT max(id) - 1 FROM flyq_outbox)")  # noqa: S608
    with pytest.raises(FlyqError):
        publish_pending(client, SqlAlchemyStore(engine))
    assert values(flyq_broker) == ["ok"] * len(changes)
    repair = "headers = x'80', token = lower(hex(randomblob(16))), topic = 'orders', value = 'new'"
    execute(engine, f"UPDATE flyq_outbox SET {repair}")  # noqa: S608
    publish_pending(client, SqlAlchemyStore(engine))
    assert values(flyq_broker) == ["ok"] * len(changes) + ["new"] * len(changes)


@pytest.mark.slow
def test_a_late_commit_behind_the_scan_is_not_overtaken(engine, client, flyq_broker, monkeypatch):
    class Late(SqlAlchemyStore):
        def scan(self, scan):
            if scan.after and late:
                save(engine, late.pop(), "2nd")
                execute(engine, "UPDATE flyq_outbox SET id = 0 WHERE value = CAST('1st' AS BLOB)")
            return super().scan(scan)

    monkeypatch.setattr(publisher, "PAGE_ROWS", 2)
    late = ["1st"]
    save(engine, "x", "y", "z", topic="missing")
    save(engine, "any", key=None)
    with pytest.raises(FlyqError, match="missing"):
        publish_pending(client, Late(engine))
    assert values(flyq_broker) == ["any", "1st", "2nd"]


@pytest.mark.slow
def test_a_row_that_the_database_keeps_is_not_repeated(engine, client, flyq_broker):
    execute(engine, "CREATE TRIGGER keep BEFORE DELETE ON flyq_outbox BEGIN SELECT RAISE(IGNORE); END")
    save(engine, "a")
    for _ in range(2):
        with pytest.raises(FlyqError, match="did not delete 1 published"):
            publish_pending(client, SqlAlchemyStore(engine))
    assert values(flyq_broker) == ["a"]


@pytest.mark.slow
def test_rows_of_the_next_identity_are_left_to_its_relays(engine, client, flyq_broker):
    class Emptied(SqlAlchemyStore):
        def last_id(self):
            execute(engine, "DELETE FROM flyq_outbox_identity")
            save(engine, "a")
            return super().last_id()

    with pytest.raises(FlyqError, match="no longer holds"):
        publish_pending(client, Emptied(engine))
    assert values(flyq_broker) == []


@pytest.mark.slow
def test_reads_are_bounded_in_bytes(engine, client, flyq_broker, monkeypatch):
    class Measured(SqlAlchemyStore):
        def read(self, ids):
            rows = super().read(ids)
            sizes.append(sum(len(row.value) for row in rows))
            return rows

    sizes = []
    monkeypatch.setattr(batching, "MAX_BYTES", 5_000)
    save(engine, *[""] * 20, *["x" * 2_000] * 6, "x" * 6_000)
    publish_pending(client, Measured(engine))
    assert sum(sizes) == 18_000 and max(sizes[:-1]) <= 4_000


@pytest.mark.slow
def test_codecs(engine, client, flyq_broker):
    with engine.begin() as connection:
        for value in ({"a": 1}, None):
            publish(connection, "orders", value, key=7, key_serializer=codecs.json(), value_serializer=codecs.cbor())
    publish_pending(client, SqlAlchemyStore(engine))
    records = flyq_broker.read_records("orders", key_deserializer=int, value_deserializer=codecs.cbor())
    assert [(record.key, record.value) for record in records] == [(7, {"a": 1}), (7, None)]
