"""What a database can tell about the writes of an open transaction, including those through a driver's own cursor."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa

# A write locks its table until the transaction ends. Indexes and sequences are not data.
_LOCKED_TABLES = """
SELECT DISTINCT c.relname FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation
WHERE l.pid = pg_backend_pid() AND l.mode <> 'AccessShareLock' AND c.relkind NOT IN ('i', 'I', 'S', 't')
"""


def reports_writes(connection: sa.Connection) -> bool:
    """Whether the database says that the transaction has written. False if it cannot tell."""
    if connection.dialect.name == "sqlite":
        # By default, a transaction begins at the first write, unless a savepoint or the application begins it.
        driver: Any = connection.connection.driver_connection
        is_default = getattr(driver, "isolation_level", None) is not None and getattr(driver, "autocommit", -1) == -1
        if not is_default or connection.dispatch.begin or connection.in_nested_transaction():
            return False
        return bool(driver.in_transaction)
    return _ask_postgresql(connection, "SELECT txid_current_if_assigned() IS NOT NULL") == [True]


def _ask_postgresql(connection: sa.Connection, query: str) -> list[Any] | None:
    if connection.dialect.name != "postgresql" or (connection.dialect.server_version_info or ()) < (10,):
        return None
    try:
        return list(connection.exec_driver_sql(query).scalars())
    except sa.exc.DBAPIError as error:
        if getattr(error.orig, "sqlstate", None) == "25P02" or getattr(error.orig, "pgcode", None) == "25P02":
            return None  # an earlier statement has failed, and the application has ignored that
        raise


class UnseenWrites:
    """Rules out writes that SQLAlchemy's events did not show, on the connections of one transaction."""

    def __init__(self) -> None:
        self._sqlite_changes: dict[object, int] = {}
        """For each driver connection, the count of changed rows that the statements seen so far explain."""

    def begin(self, connection: sa.Connection) -> None:
        driver = connection.connection.driver_connection
        if connection.dialect.name == "sqlite" and (changes := getattr(driver, "total_changes", None)) is not None:
            self._sqlite_changes.setdefault(driver, changes)

    def saw(self, connection: sa.Connection, changed_rows: int) -> None:
        if changed_rows > 0 and (driver := connection.connection.driver_connection) in self._sqlite_changes:
            self._sqlite_changes[driver] += changed_rows

    def are_ruled_out(self, connection: sa.Connection) -> bool:
        """Whether the database confirms that a connection with outbox rows has no unseen data. MySQL cannot."""
        driver: Any = connection.connection.driver_connection
        if driver in self._sqlite_changes:
            return bool(driver.total_changes == self._sqlite_changes[driver])
        return _ask_postgresql(connection, _LOCKED_TABLES) == ["flyq_outbox"]
