"""The outbox on SQLite: what is published after rollbacks, crashes and rejected rows."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import flyq
from flyq.errors import FencedProducer, FlyqError, UsageError
from flyq.outbox import publish_pending
from flyq.outbox.batching import MAX_BLOCKED_KEYS, MAX_ROWS, RETRY_SECONDS, Batching
from flyq.outbox.rows import Row
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables, publish


@pytest.fixture
def engine(tmp_path):
    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/db"), sa.MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def client(flyq_broker):
    flyq_broker.create_topic("orders", configs={"max.message.bytes": 10_000})
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        yield client


def save(engine, *values, topic="orders", key="k"):
    with Session(engine) as session, session.begin():
        for value in values:
            publish(session, topic, value, key=key)


def values(broker, topic="orders"):
    return [record.value[:3].decode() for record in broker.read_records(topic)]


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


def test_a_paused_relay_cannot_publish_what_it_read_before(engine, client, flyq_broker):
    class Paused(SqlAlchemyStore):
        def oldest(self, *arguments):
            rows = super().oldest(*arguments)
            publish_pending(client, SqlAlchemyStore(engine))
            return rows

    save(engine, "a", "b")
    with pytest.raises(FencedProducer):
        publish_pending(client, Paused(engine))
    assert values(flyq_broker) == ["a", "b"]


@pytest.mark.parametrize(("key", "other_key"), [("k", None), (None, "k")])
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


def test_batches_and_blocked_keys_are_bounded():
    batching = Batching()
    for _ in range(20):
        batching.committed(batching.limit, 0.1)
    assert batching.limit == MAX_ROWS
    batching.committed(MAX_ROWS, 30)
    assert batching.limit == MAX_ROWS // 2
    for number in range(MAX_BLOCKED_KEYS + 1):
        batching.block(Row(number, None, "t", b"%d" % number, None, b""), 0, whole_topic=False)
    batching.unblock_due(RETRY_SECONDS - 1)
    assert (len(batching.blocked_keys), batching.blocked_topics) == (MAX_BLOCKED_KEYS, {"t"})
    batching.unblock_due(RETRY_SECONDS)
    assert not batching.blocked_keys and not batching.blocked_topics
