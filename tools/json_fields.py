"""Reads `json_fields.toml`, which lists the fields of each command's JSON output."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import NamedTuple


class Document(NamedTuple):
    """A command's top-level fields, each written as `name` or `name [key key]`, and a note in Markdown."""

    fields: list[str]
    note: str


DOCUMENTS = {
    command: Document([" ".join(field.split()) for field in entry["fields"].split(",")], entry.get("note", ""))
    for entry in tomllib.loads(Path(__file__).with_suffix(".toml").read_text())["document"]
    for command in entry["commands"]
}
"""By the command's name without `flyq`."""
