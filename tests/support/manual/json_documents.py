"""Checks a command's JSON output against the CLI reference."""

from __future__ import annotations

from typing import Any

from tools.json_fields import DOCUMENTS

MAY_BE_EMPTY = (
    "log verify",
    "admin cluster health",
    "admin partitions recover",
    "admin indexes verify",
    "admin store verify",
    "admin raft voters set",
)


def promised(command: str) -> dict[str, list[str] | None]:
    """Top-level key to the keys of its rows (None: no rows) of a command's document."""
    fields = (field.removesuffix("]").partition(" [") for field in DOCUMENTS[command].fields)
    return {name: rows.split() or None for name, _, rows in fields}


def check(command: str, document: dict[str, Any]) -> None:
    wanted = promised(command)
    assert list(document) == list(wanted), command
    for key, rows in wanted.items():
        if rows is not None:
            empty = command in MAY_BE_EMPTY
            assert document[key] or key == "errors" or empty, f"{command} shows no {key}"
            for row in document[key]:
                assert list(row) == rows, command
