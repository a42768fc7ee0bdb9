"""Whether one JSON Schema accepts all values of another. jsonschema-rs decides; this module finds the field."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
from jsonschema_rs import CanonicalSchema, is_valid
from jsonschema_rs.canonical import (
    AllOfView,
    AnyOfView,
    ArrayView,
    ConstView,
    Containment,
    EnumView,
    ObjectView,
    OneOfView,
    ReferenceView,
)

_MAX_QUOTED = 200
_MAX_REASONS = 20
_ANY_VALUE = (
    'has a type, but the records can have any value there, because their schema lacks "additionalProperties": false'
)


def problems(reader: CanonicalSchema, writer: CanonicalSchema) -> list[str]:
    """Return why `reader` may reject a value of `writer`. Raises `ValueError` for what the library cannot compare."""
    explanation = _Explanation()
    if not explanation.compare(reader, writer, ""):
        return []
    return explanation.reasons or [_verdict(reader, writer, "")]


class _Alternative(NamedTuple):
    """A branch of a union. `name` is the reference that leads to it, if any."""

    schema: Any
    view: Any
    name: str


class _Explanation:
    """Collects the innermost differences. Each method returns whether it has found one."""

    def __init__(self) -> None:
        self.reasons: list[str] = []
        self._seen: set[tuple[Any, Any]] = set()

    def compare(self, reader: Any, writer: Any, path: str) -> bool:
        if len(self.reasons) >= _MAX_REASONS:
            return True
        if reader.covers(writer) == Containment.YES:
            return False
        if (reader, writer) not in self._seen:
            self._seen.add((reader, writer))
            if not self._within(reader, writer, path):
                self.reasons.append(_verdict(reader, writer, path))
        return True

    def _within(self, reader: Any, writer: Any, path: str) -> bool:
        read, written = list(_alternatives(reader, "", set())), list(_alternatives(writer, "", set()))
        found = False
        for each in written:
            if len(self.reasons) >= _MAX_REASONS:
                break
            if len(written) > 1 and reader.covers(each.schema) == Containment.YES:
                continue
            closest = _closest(read, each)
            if closest is not None and self._parts(closest, each, path):
                found = True
            elif len(written) > 1 or len(read) > 1:
                is_rival = closest is not None and closest.schema.covers(each.schema) != Containment.YES
                self.reasons.append(_verdict(closest.schema if closest and is_rival else reader, each.schema, path))
                found = True
        return found

    def _parts(self, reader: _Alternative, writer: _Alternative, path: str) -> bool:
        read, written = reader.view, writer.view
        if isinstance(read, AllOfView):
            return any([self.compare(branch, writer.schema, path) for branch in read.branches])  # noqa: C419
        if isinstance(written, EnumView | ConstView) and isinstance(read, EnumView | ConstView):
            known = set(map(msgspec.json.encode, _values(read)))
            missing = [value for value in _values(written) if msgspec.json.encode(value) not in known]
            return bool(missing) and self._add(path, f"lacks {_shortened(missing)[1:].removesuffix(']')}")
        if isinstance(read, ObjectView) and isinstance(written, ObjectView):
            return any(list(self._properties(read, written, path)))
        if isinstance(read, ArrayView) and isinstance(written, ArrayView):
            return any(list(self._items(read, written, path)))
        return False

    def _properties(self, reader: Any, writer: Any, path: str) -> Iterator[bool]:
        prefix = f"{path}." if path else ""
        read, written, required = reader.properties, writer.properties, set(writer.required)
        read_names, written_names = _Names(reader), _Names(writer)
        for name in reader.required:
            if name not in required:
                yield self._add(prefix + name, "is required, but the records can lack it")
        for name, schema in read.items():
            if name in written:
                yield self.compare(schema, written[name], prefix + name)
            elif written_names.allows(name) and written_names.others is not None:
                yield self.compare(schema, written_names.others, prefix + name)
            elif written_names.allows(name) and not written_names.patterns:
                yield self._add(prefix + name, _ANY_VALUE)
        for name in sorted({*written, *written_names.listed} - read.keys()):
            if not read_names.allows(name):
                yield self._add(prefix + name, "is not allowed, but the records can have it")
            elif name in written and read_names.others is not None:
                yield self.compare(read_names.others, written[name], prefix + name)
        for pattern in read_names.patterns.keys() & written_names.patterns.keys():
            yield self.compare(read_names.patterns[pattern], written_names.patterns[pattern], f"{prefix}/{pattern}/")
        if read_names.others is not None and written_names.others is not None:
            yield self.compare(read_names.others, written_names.others, f"{prefix}*")
        elif written_names.is_open and not read_names.is_open:
            yield self._add(f"{prefix}*", "is not allowed, but the records can have fields of any name")
        elif written_names.is_open and read_names.others is not None:
            yield self._add(f"{prefix}*", _ANY_VALUE)

    def _items(self, reader: Any, writer: Any, path: str) -> Iterator[bool]:
        read, written = reader.prefix_items, writer.prefix_items
        count = max(len(read), len(written))
        for index in range(count + 1 if writer.max_items is None else min(count + 1, writer.max_items)):
            ours = read[index] if index < len(read) else reader.items
            theirs = written[index] if index < len(written) else writer.items
            where = f"{path}[{index if index < count else ''}]"
            if ours is not None and theirs is not None:
                yield self.compare(ours, theirs, where)
            elif ours is not None:
                yield self._add(where, "has a type, but the records can have any value there")

    def _add(self, path: str, problem: str) -> bool:
        self.reasons.append(f"field {path} {problem}" if path else f"the schema {problem}")
        return True


class _Names:
    """What an object allows besides its declared properties. The library copies a view's part on each access."""

    def __init__(self, view: Any) -> None:
        names = view.property_names
        self.others, self.patterns = view.additional_properties, view.pattern_properties
        self.is_open = names is None
        self.listed = set(_values(names.view())) if names is not None else set()
        self._rule = None if names is None or self.listed else names.to_json_schema()

    def allows(self, name: str) -> bool:
        if self.listed:
            return name in self.listed
        return self._rule is None or is_valid(self._rule, name)


def _values(view: Any) -> list[Any]:
    return [view.value] if isinstance(view, ConstView) else view.values if isinstance(view, EnumView) else []


def _alternatives(schema: Any, name: str, followed: set[str]) -> Iterator[_Alternative]:
    view = schema.view()
    if isinstance(view, ReferenceView) and (target := schema.definition(view.uri)) is not None:
        if view.uri not in followed:
            followed.add(view.uri)
            yield from _alternatives(target, view.uri, followed)
    elif isinstance(view, AnyOfView | OneOfView):
        for branch in view.branches:
            yield from _alternatives(branch, name, followed)
    else:
        yield _Alternative(schema, view, name)


def _closest(read: list[_Alternative], written: _Alternative) -> _Alternative | None:
    """Return the reader's branch that seems to be a version of the writer's."""
    if len(read) == 1:
        return read[0]
    listed = (EnumView, ConstView)
    kinds = listed if isinstance(written.view, listed) else type(written.view)
    traits = _traits(written.view)
    return max(
        (each for each in read if isinstance(each.view, kinds)),
        key=lambda each: (bool(each.name) and each.name == written.name, len(traits & _traits(each.view))),
        default=None,
    )


def _traits(view: Any) -> set[object]:
    """Return the names or positions of a branch's parts, and their constant values."""
    parts: list[tuple[object, Any]]
    if isinstance(view, ObjectView):
        parts = list(view.properties.items())
    else:
        parts = list(enumerate(view.prefix_items)) if isinstance(view, ArrayView) else []
    constants = {(key, msgspec.json.encode(value)) for key, part in parts for value in _values(part.view())}
    return {*(key for key, _ in parts), *constants}


def _verdict(reader: Any, writer: Any, path: str) -> str:
    where = f"field {path}: " if path else ""
    verdict, (read, written) = reader.covers(writer), _quotes(_document(reader), _document(writer))
    if verdict == Containment.NO:
        return f"{where}{written} cannot be read as {read}"
    return f"{where}cannot decide whether {written} can be read as {read} ({verdict})"


def _document(schema: Any) -> Any:
    view = schema.view()
    document = ((schema.definition(view.uri) or schema) if isinstance(view, ReferenceView) else schema).to_json_schema()
    if not isinstance(document, dict):
        return document
    return {key: value for key, value in document.items() if key not in ("$schema", "$defs", "definitions")}


def _quotes(first: Any, second: Any) -> tuple[str, str]:
    """Of long schemas, quote only the keywords that differ."""
    is_long = max(len(msgspec.json.encode(each)) for each in (first, second)) > _MAX_QUOTED
    if is_long and isinstance(first, dict) and isinstance(second, dict) and first != second:
        first, second = (
            {key: value for key, value in one.items() if key == "type" or other.get(key) != value}
            for one, other in ((first, second), (second, first))
        )
    return _shortened(first), _shortened(second)


def _shortened(document: Any) -> str:
    text = msgspec.json.encode(document).decode()
    return text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}..."
