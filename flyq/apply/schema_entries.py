"""The `schemas` section of the file. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from flyq.client.schemas.subjects import Registered
from flyq.model.errors import UsageError
from flyq.model.inputs.documents import integer, table, wrong_type
from flyq.schema.definition import Compatibility, SchemaType
from flyq.schema.typed_settings import parse_level, parse_type

_SOURCES = ("file", "schema", "model")
_VERSION_KEYS = (*_SOURCES, "type", "references")
KEYS = (*_VERSION_KEYS, "compatibility", "earlier")
CURRENT = 0
"""The number of a subject's current schema in the file."""


class SchemaEntry(NamedTuple):
    """A subject in the file, which has at most one of `file`, `schema` and `model`.

    `references` has a subject and a version by name. `CURRENT` is the one in this file, or else the latest.
    `earlier` has the versions that must precede the schema, by the numbers with which this file refers to them.
    """

    file: str = ""
    schema: str = ""
    model: str = ""
    type: SchemaType | None = None
    compatibility: Compatibility | None = None
    references: Mapping[str, tuple[str, int]] = {}
    earlier: Mapping[int, SchemaEntry] = {}

    @property
    def versions(self) -> dict[int, SchemaEntry]:
        """The earlier versions in order, and then this one."""
        return {**dict(sorted(self.earlier.items())), CURRENT: self}


def read_entry(entry: Mapping[str, Any]) -> SchemaEntry:
    """Check a table that has only `KEYS`. Raises `UsageError`."""
    texts = {key: value for key, value in entry.items() if key not in ("references", "earlier")}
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
        earlier=_earlier(table(entry.get("earlier"), "earlier")),
    )


def _earlier(tables: Mapping[str, object]) -> dict[int, SchemaEntry]:
    versions = {}
    for name, value in tables.items():
        number = integer(name, "a version in earlier", 1, 2**31 - 1)
        if number in versions:
            raise UsageError(f"earlier has version {number} twice")
        try:
            versions[number] = read_entry(table(value, "the version", _VERSION_KEYS))
        except UsageError as error:
            raise UsageError(f"earlier.{number}: {error.message}") from None
    return versions


def _reference(name: str, value: object) -> tuple[str, int]:
    target = {"subject": value} if isinstance(value, str) else value
    if not isinstance(target, dict) or not isinstance(target.get("subject"), str):
        raise UsageError(f"reference {name[:100]!r} needs a subject; quote a name that has dots")
    version = table(target, "the reference", ("subject", "version")).get("version")
    return target["subject"], CURRENT if version is None else integer(version, "version", 1, 2**31 - 1)


def schemas_document(versions: Sequence[Registered], levels: Mapping[str, Compatibility]) -> dict[str, Any]:
    """Describe versions in the file's format. They include all that they refer to, and each subject's latest."""
    ordered = sorted(versions, key=lambda each: (each.subject, each.version))
    latest = {each.subject: each.version for each in ordered}
    earlier: dict[str, dict[str, Any]] = {}
    document: dict[str, Any] = {}
    for each in ordered:
        fields: dict[str, Any] = {"schema": each.schema}
        if each.references:
            fields["references"] = {
                to.name: to.subject
                if latest[to.subject] == to.version
                else {"subject": to.subject, "version": to.version}
                for to in each.references
            }
        if each.version != latest[each.subject]:
            earlier.setdefault(each.subject, {})[str(each.version)] = {"type": each.type.lower(), **fields}
            continue
        if each.subject in earlier:
            fields["earlier"] = earlier[each.subject]
        document[each.subject] = {"type": each.type.lower(), "compatibility": str(levels[each.subject]), **fields}
    return document
