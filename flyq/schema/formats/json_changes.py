"""Whether one JSON Schema accepts all values of another. jsonschema-rs decides; this module finds the field."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
from jsonschema_rs import CanonicalSchema, is_valid
from jsonschema_rs.canonical import AnyOfView, ArrayView, Containment, ObjectView, OneOfView, ReferenceView

_MAX_QUOTED = 200


def problems(reader: CanonicalSchema, writer: CanonicalSchema) -> list[str]:
    """Return why `reader` may reject a value of `writer`. Raises `ValueError` for what the library cannot compare."""
    if reader.covers(writer) == Containment.YES:
        return []
    return list(_explain(reader, writer, "", set())) or [_verdict(reader, writer, "")]


def _explain(reader: Any, writer: Any, path: str, seen: set[tuple[Any, Any]]) -> Iterator[str]:
    """Yield the innermost differences of two schemas, of which the first is not known to cover the second."""
    if (reader, writer) in seen:
        return
    seen.add((reader, writer))
    found: list[str] = []
    if views := _only_views(reader, writer, ObjectView):
        found += _object_differences(*views, path, seen)
    if (views := _only_views(reader, writer, ArrayView)) and views[0].items and views[1].items:
        found += _inner(views[0].items, views[1].items, f"{path}[]", seen)
    yield from found or [_verdict(reader, writer, path)]


def _inner(reader: Any, writer: Any, path: str, seen: set[tuple[Any, Any]]) -> Iterator[str]:
    if reader.covers(writer) != Containment.YES:
        yield from _explain(reader, writer, path, seen)


def _object_differences(reader: Any, writer: Any, path: str, seen: set[tuple[Any, Any]]) -> Iterator[str]:
    prefix = f"{path}." if path else ""
    for name in reader.required:
        if name not in writer.required:
            yield f"field {prefix}{name} is required, but the records can lack it"
    read, written = reader.properties, writer.properties
    for name in read:
        if name in written:
            yield from _inner(read[name], written[name], prefix + name, seen)
        elif _allows_any(writer, name):
            yield (
                f"field {prefix}{name} has a type, but the records can have any value there, because their schema "
                'lacks "additionalProperties": false'
            )
    for name in written:
        if name not in read and not _allows_name(reader, name):
            yield f"field {prefix}{name} is not allowed, but the records can have it"


def _allows_name(view: Any, name: str) -> bool:
    return view.property_names is None or is_valid(view.property_names.to_json_schema(), name)


def _allows_any(view: Any, name: str) -> bool:
    return view.additional_properties is None and not view.pattern_properties and _allows_name(view, name)


def _only_views(reader: Any, writer: Any, kind: type) -> tuple[Any, Any] | None:
    """Return the alternative of each schema that is of this kind, if each has exactly one."""
    read, written = ([view for view in _alternatives(each) if isinstance(view, kind)] for each in (reader, writer))
    return (read[0], written[0]) if len(read) == len(written) == 1 else None


def _alternatives(schema: Any) -> Iterator[Any]:
    view = _resolved(schema).view()
    if isinstance(view, AnyOfView | OneOfView):
        yield from (_resolved(branch).view() for branch in view.branches)
    else:
        yield view


def _resolved(schema: Any) -> Any:
    view = schema.view()
    return (schema.definition(view.uri) or schema) if isinstance(view, ReferenceView) else schema


def _verdict(reader: Any, writer: Any, path: str) -> str:
    where = f"field {path}: " if path else ""
    verdict = reader.covers(writer)
    if verdict == Containment.NO:
        return f"{where}{_quote(writer)} cannot be read as {_quote(reader)}"
    return f"{where}cannot decide whether {_quote(writer)} can be read as {_quote(reader)} ({verdict})"


def _quote(schema: Any) -> str:
    document = _resolved(schema).to_json_schema()
    if isinstance(document, dict):
        document = {key: value for key, value in document.items() if key not in ("$schema", "$defs", "definitions")}
    text = msgspec.json.encode(document).decode()
    return text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}..."
