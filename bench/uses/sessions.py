"""Many calls of the outbox's `publish` in one SQLAlchemy transaction, against adding each event as an object."""

from __future__ import annotations

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.uses.row import Programs, Setup
from flyq.outbox.sqlalchemy import add_tables, publish

_VALUE = b"v" * 900


class _Base(DeclarativeBase):
    pass


class _Order(_Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str]


class _Event(_Base):
    __tablename__ = "events"
    id: Mapped[int] = mapped_column(primary_key=True)
    topic: Mapped[str]
    key: Mapped[bytes]
    value: Mapped[bytes]


add_tables(_Base.metadata)


def publish_many(setup: Setup, *, adds_first: bool) -> Programs:
    """With `adds_first`, all orders are added before the first `publish`, so the session is flushed only once."""
    engine = sa.create_engine(f"sqlite:///{setup.directory}/orders.db", poolclass=sa.NullPool)
    keys = [b"%d" % number for number in range(setup.count(3_000))]

    def empty_tables() -> None:
        _Base.metadata.drop_all(engine)
        _Base.metadata.create_all(engine)

    def with_outbox() -> str:
        with Session(engine) as session, session.begin():
            if adds_first:
                session.add_all(_Order(note="new") for _ in keys)
            for key in keys:
                if not adds_first:
                    session.add(_Order(note="new"))
                publish(session, "orders", _VALUE, key=key)
        return "flyq_outbox"

    def with_objects() -> str:
        with Session(engine) as session, session.begin():
            for key in keys:
                session.add_all([_Order(note="new"), _Event(topic="orders", key=key, value=_VALUE)])
        return _Event.__tablename__

    def is_complete(events: str) -> bool:
        queries = [sa.select(sa.func.count()).select_from(sa.table(name)) for name in (_Order.__tablename__, events)]
        with engine.connect() as connection:
            return all(connection.scalar(query) == len(keys) for query in queries)

    return Programs(with_outbox, with_objects, is_complete, empty_tables)
