"""Publishes an outbox backlog of small and then larger rows, and prints the client's warnings."""

import logging
import sys

import sqlalchemy
from sqlalchemy.orm import Session

import flyq
from flyq.outbox import publish_pending
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables, publish

logging.getLogger("flyq.client").addHandler(logging.StreamHandler(sys.stdout))

engine = sqlalchemy.create_engine("sqlite:///shop.db")
metadata = sqlalchemy.MetaData()
add_tables(metadata)
metadata.create_all(engine)

with Session(engine) as session, session.begin():
    for number, size in enumerate([820] * 255 + [4500] * 260):
        publish(session, "results", str(number).zfill(size).encode(), key="k")

with flyq.sync.connect(**flyq.connection_settings() | {"client_id": "relay"}) as client:
    publish_pending(client, SqlAlchemyStore(engine))
