"""What both stores do differently on MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from uuid import UUID

from flyq.model.errors import UsageError

VENDORS = ("mysql", "mariadb")


def delete_statement(table: str, ids: Sequence[int], tokens: Sequence[UUID]) -> str:
    """Return a `DELETE` that locks only these rows, which must exist: a missing id would lock the gap around it.

    InnoDB locks every row that a statement reads. The optimizer prefers to scan a small table, and would then wait for
    each open transaction that has added a row. Only the multiple-table form of `DELETE` accepts an index hint.
    """
    id_list, token_list = ", ".join(f"{each:d}" for each in ids), ", ".join(f"'{each.hex}'" for each in tokens)
    return f"DELETE {table} FROM {table} FORCE INDEX (PRIMARY) WHERE id IN ({id_list}) AND token IN ({token_list})"


def require_committed_reads(first_row: Callable[[str], Sequence[Any]]) -> None:
    """Raise `UsageError` if the connection would see rows that may still be rolled back."""
    _, level = first_row("SHOW VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')")
    if level == "READ-UNCOMMITTED":
        raise UsageError("the relay would publish uncommitted rows: set its isolation level to READ COMMITTED")
