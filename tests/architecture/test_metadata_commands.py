"""The documented tables of metadata commands list exactly the commands and fields that exist."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from flyq.metadata.commands.commands import Command

pytestmark = pytest.mark.interpreted


DOCS = Path(__file__).parents[2] / "docs" / "internals"
COMMANDS: dict[str, Any] = {str(command.__struct_config__.tag): command for command in get_args(Command)}


def documented() -> dict[str, set[str]]:
    """Names in the column `fields`, by command."""
    found: dict[str, set[str]] = {}
    for document in ("metadata.md", "groups.md", "transactions.md", "tiered-storage.md"):
        text = (DOCS / document).read_text()
        for table in re.findall(r"^\| `type` \| fields \|.*\n\|[-|]+\n((?:\|.*\n)+)", text, re.MULTILINE):
            for row in table.splitlines():
                types, fields, *_ = row.removeprefix("| ").split(" | ")
                for name in re.findall(r"`([^`]+)`", types):
                    assert name not in found, f"{name} stands there twice"
                    found[name] = set(re.findall(r"`([^`]+)`", fields))
    return found


def fields_within(kind: Any) -> Iterator[str]:
    """Of the structs in a field's type, at any depth."""
    for part in get_args(kind):
        yield from fields_within(part)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        for field in msgspec.structs.fields(kind):
            yield field.encode_name
            yield from fields_within(field.type)


def test_every_command_has_a_row() -> None:
    assert documented().keys() == COMMANDS.keys()


@pytest.mark.parametrize("name", list(COMMANDS))
def test_a_row_has_every_field(name: str) -> None:
    documentation, command = documented()[name], COMMANDS[name]
    assert (
        {field.encode_name for field in msgspec.structs.fields(command)} <= documentation <= set(fields_within(command))
    )
