"""The `schemas` section of the file. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from flyq.cli.admin.schemas.source import parse_level, parse_type
from flyq.cli.admin.schemas.subjects import Registered
from flyq.cli.common.documents import integer, table, wrong_type
from flyq.model.errors import UsageError
from flyq.schema.definition import Compatibility, SchemaType

_SOURCES = ("file", "schema", "model")
KEYS = (*_SOURCES, "type", "compatibility", "references")


class SchemaEntry(NamedTuple):
    """A subject in the file, which has at most one of `file`, `schema` and `model`.

    `references` has a subject and a version by name. Version 0 is the one in this file, or else the latest.
    """

    file: str = ""
    schema: str = ""
    model: str = ""
    type: SchemaType | None = None
    compatibility: Compatibility | None = None
    references: Mapping[str, tuple[str, int]] = {}


def read_entry(entry: Mapping[str, Any]) -> SchemaEntry:
    """Check a table that has only `KEYS`. Raises `UsageError`."""
    texts = {key: value for key, value in entry.items() if key != "references"}
    for key, value in texts.items():
        if not isinstance(value, str):
            raise wrong_type(key, "text", value)
        if not value.strip() or (key == "file" and (value == "-" or not value.isprintable())):
            raise UsageError(f"{key} is empty or not a name")
    sources = {key: texts[key] for key in _SOURCES if key in texts}
    if len(sources) > 1 or not (sources or entry.keys() == {"compatibility"}):
        raise UsageError("give one of file, schema and model, or only compatibility")
    if "schema" in sources and "type" not in texts:
        raise UsageError("schema needs its type: avro, protobuf or json")
    return SchemaEntry(
        **sources,
        type=parse_type(texts["type"]) if "type" in texts else None,
        compatibility=parse_level(texts["compatibility"]) if "compatibility" in texts else None,
        references={name: _reference(name, to) for name, to in table(entry.get("references"), "references").items()},
    )


def _reference(name: str, value: object) -> tuple[str, int]:
    target = {"subject": value} if isinstance(value, str) else value
    if not isinstance(target, dict) or not isinstance(target.get("subject"), str):
        raise UsageError(f"reference {name[:100]!r} needs a subject; quote a name that has dots")
    version = table(target, "the reference", ("subject", "version")).get("version")
    return target["subject"], 0 if version is None else integer(version, "version", 1, 2**31 - 1)


def schemas_document(latest: Sequence[Registered], levels: Mapping[str, Compatibility]) -> dict[str, Any]:
    """Describe the latest version of each subject in the file's format."""
    numbers = {each.subject: each.version for each in latest}
    document: dict[str, Any] = {}
    for each in latest:
        entry = {"type": each.type.lower(), "compatibility": str(levels[each.subject]), "schema": each.schema}
        references = {
            # Another cluster numbers the versions differently, so the latest has no number.
            to.name: to.subject
            if numbers.get(to.subject) == to.version
            else {"subject": to.subject, "version": to.version}
            for to in each.references
        }
        document[each.subject] = entry | ({"references": references} if references else {})
    return document
