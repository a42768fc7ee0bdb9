"""`outbox_writer URL START STOP` creates the outbox tables if needed, and publishes a range of numbers."""

import sys

import sqlalchemy as sa

from flyq.outbox.sqlalchemy import add_tables, publish

if __name__ == "__main__":
    engine, metadata = sa.create_engine(sys.argv[1]), sa.MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        for number in range(int(sys.argv[2]), int(sys.argv[3])):
            publish(connection, "orders", str(number), key="k")
