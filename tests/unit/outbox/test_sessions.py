"""`publish` joins the right SQLAlchemy transaction, or reports the mistake."""

import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, scoped_session, sessionmaker

from flyq.errors import UsageError
from flyq.outbox.sqlalchemy import add_tables, apublish, publish
from tests.support.applications.outbox import open_outbox, save, waiting


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id = mapped_column(sa.Integer, primary_key=True)


add_tables(Base.metadata)
TABLE = Base.metadata.tables["flyq_outbox"]


@pytest.fixture
def main(tmp_path):
    return open_outbox(f"sqlite:///{tmp_path}/main")


@pytest.fixture
def billing(tmp_path):
    Base.metadata.create_all(engine := open_outbox(f"sqlite:///{tmp_path}/billing"))
    return engine


@pytest.mark.parametrize("has_default", [False, True])
@pytest.mark.parametrize("keys", [[Base], [Invoice, TABLE], [Invoice]], ids=["base", "table", "model"])
def test_binds(main, billing, has_default, keys, caplog):
    is_separate = has_default and keys == [Invoice]
    with (
        pytest.raises(UsageError, match="commit separately") if is_separate else contextlib.nullcontext(),
        Session(main if has_default else None, binds=dict.fromkeys(keys, billing)) as session,
        session.begin(),
    ):
        session.add(Invoice())
        publish(session, "invoices", "1")
    assert (waiting(main), waiting(billing), caplog.text) == (0, 0 if is_separate else 1, "")


def test_an_unclear_database_is_refused(main, billing):
    binds = {Invoice: billing, sa.Table("other", sa.MetaData()): main}
    with Session(binds=binds) as session, pytest.raises(UsageError, match="several databases"):
        publish(session, "invoices", "1")


@pytest.mark.parametrize("options", [{"isolation_level": "AUTOCOMMIT"}, {"connect_args": {"isolation_level": None}}])
async def test_autocommit_is_refused_unless_the_application_emits_begin(tmp_path, options):
    engine = open_outbox(f"sqlite:///{tmp_path}/db", **options)
    with pytest.raises(UsageError, match="autocommit"):
        save(engine, "alone")
    async_engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/db", poolclass=sa.NullPool, **options)
    async with AsyncSession(async_engine) as session:
        with pytest.raises(UsageError, match="autocommit"):
            await apublish(session, "orders", "alone")
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    with engine.connect() as connection:
        publish(connection, "orders", "in a transaction")
        connection.commit()
    assert waiting(engine) == 1


@pytest.mark.parametrize(
    ("steps", "errors"),
    [
        ("commit publish", 1),
        ("publish commit publish publish", 1),
        ("publish commit", 0),
        ("publish rollback", 0),
        ("savepoint publish", 1),
        ("savepoint publish release", 1),
        ("savepoint publish release commit", 0),
        ("savepoint publish undo", 0),
        ("savepoint publish rollback", 0),
        ("publish savepoint undo", 1),
        ("write commit read publish", 1),
        ("write publish", 0),
        ("publish write", 0),
    ],
)
def test_closing_a_session_with_an_uncommitted_row_raises(main, steps, errors):
    session = scoped_session(sessionmaker(main))
    actions = {
        "publish": lambda: publish(session, "orders", "1"),
        "write": lambda: session.execute(sa.text("INSERT INTO audit VALUES (1)")),
        "read": lambda: session.execute(sa.text("SELECT * FROM audit")).all(),
        "savepoint": session.begin_nested,
        "release": lambda: session().get_nested_transaction().commit(),
        "undo": lambda: session().get_nested_transaction().rollback(),
    }
    with main.begin() as connection:
        connection.execute(sa.text("CREATE TABLE audit (id INTEGER)"))
    for step in steps.split():
        (actions.get(step) or getattr(session, step))()
    with pytest.raises(UsageError, match="a record for orders was discarded") if errors else contextlib.nullcontext():
        session.remove()


def test_a_discarded_row_does_not_replace_the_applications_exception(main):
    with pytest.raises(KeyError), Session(main) as session:
        publish(session, "orders", "1")
        raise KeyError


def test_a_discarded_row_raises_in_an_except_block(main):
    try:
        raise KeyError
    except KeyError:
        with pytest.raises(UsageError, match="was discarded"), Session(main) as session:
            publish(session, "orders", "1")


def test_a_session_in_its_connections_transaction_may_close_first(main, caplog):
    with main.begin() as connection, Session(connection) as session:
        publish(session, "orders", "1")
    assert (waiting(main), caplog.text) == (1, "")
