"""Builds the schemas that fastavro gets. It calls a logical type's reader for any type, which converts a value."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from fastavro.read import LOGICAL_READERS

from flyq.schema.model_classes import has_name
from flyq.schema.model_hints import ModelHints
from flyq.schema.payloads.avro_checks import Checks
from flyq.schema.payloads.avro_logical import Counted, logical_type
from flyq.schema.payloads.avro_types import NAMED_TYPES, RECORDS, AvroTypes, all_names
from flyq.schema.values import Form, float_for_json, name_key, named_dict, shortest_single, to_base64

Convert = Callable[[Any], Any]

_CONVERTED, _NAMED = "flyq-converted", "flyq-named"
_KEPT_ATTRIBUTES = ("type", "name", "size", "symbols")
HOLDER_FIELD = "value"


class Reading:
    """A copy of a schema whose values are read in a `form`, or as the underlying types if that is None.

    Attributes:
        has_names: Whether a record may be read as a `NamedDict`.
    """

    def __init__(self, types: AvroTypes, form: Form | None, hints: ModelHints | None = None) -> None:
        self._types, self._form, self._hints = types, form, hints or ModelHints()
        self.has_names = False
        self._named: dict[str, Any] = {}
        self._variants: dict[str, tuple[str, dict[str, Any]]] = {}
        self.root = self._build(types.root, "")
        for name, schema in types.named.items():
            if name not in self._named:
                self._build(schema, "")
        self._named |= {alias: self._named[name] | hook for alias, (name, hook) in self._variants.items()}

    def fields_with_names(self) -> set[str]:
        """Return the names of the fields that may contain a `NamedDict`, at any depth."""
        holders: set[str] = set()
        found: set[str] = set()

        def has_names(schema: Any) -> bool:
            if isinstance(schema, list):
                return any(map(has_names, schema))
            if isinstance(schema, str):
                return schema in self._named and has_names(self._named[schema])
            inner = schema.get("items", schema.get("values", []))
            return "names" in schema or schema.get("name") in holders or has_names(inner)

        count = -1
        while count < (count := len(holders)):
            for record in self._named.values():
                if fields := [field["name"] for field in record.get("fields", ()) if has_names(field["type"])]:
                    holders.add(record["name"])
                    found.update(fields)
        return found

    def schema(self, *, is_held: bool) -> Any:
        return prepared(self.root, self._named, is_held=is_held)

    @cached_property
    def _checks(self) -> Checks:
        return Checks(self._types, Form.JSON)

    def _build(self, schema: Any, field: str) -> Any:
        if isinstance(schema, list):
            return self._union(schema, field)
        if isinstance(schema, str) and schema in self._types.named:
            return schema
        schema = self._types.resolve(schema)
        copy = {key: schema[key] for key in _KEPT_ATTRIBUTES if key in schema}
        if (kind := schema["type"]) in NAMED_TYPES:
            self._named[schema["name"]] = copy
        if kind in RECORDS:
            copy["fields"] = [
                {"name": each["name"], "type": self._build(each["type"], each["name"])} for each in schema["fields"]
            ]
            is_rival = not self._hints.rivals.isdisjoint(map(name_key, all_names(schema)))
            if is_rival and not self._has_tag(schema, field) and schema["name"] not in self._evident:
                copy |= self._naming(schema, is_choice=False)
        elif kind in ("array", "map"):
            key = "items" if kind == "array" else "values"
            copy[key] = self._build(schema[key], field)
        elif (convert := self._converter(schema, field)) is not None:
            copy |= {"logicalType": _CONVERTED, "convert": convert}
        elif kind not in NAMED_TYPES:
            return kind
        return copy

    def _converter(self, schema: dict[str, Any], field: str) -> Convert | None:
        if self._form is None:
            return None
        if (logical := logical_type(schema)) is None:
            return _FOR_JSON.get(schema["type"]) if self._form.is_json else None
        if self._form is Form.MODEL:
            return None if field in self._hints.integers and isinstance(logical, Counted) else logical.for_model
        return logical.for_json if self._form.is_json else logical.load

    def _union(self, branches: list[Any], field: str) -> list[Any]:
        built = [self._build(branch, field) for branch in branches]
        resolved = [self._types.resolve(branch) for branch in branches]
        kinds = [branch["type"] for branch in resolved]
        records = sum(kind in RECORDS for kind in kinds)
        if self._form is Form.JSON and len(kinds) - kinds.count("null") > 1:
            union = self._checks.union(branches)
            for number, branch in enumerate(resolved):
                if branch["type"] != "null":
                    wrap = partial(_then, self._converter(branch, field), partial(union.for_json, number))
                    built[number] = self._with(built[number], {"logicalType": _CONVERTED, "convert": wrap})
        elif self._form in (Form.PYTHON, Form.MODEL) and records + kinds.count("map") > 1:
            if all(self._has_tag(branch, field) for branch in resolved if branch["type"] in RECORDS):
                return built
            if all(each.get("name") in self._evident for each in resolved if each["type"] in (*RECORDS, "map")):
                return built
            shapes = Counter(map(_field_names, resolved))
            for number, branch in enumerate(resolved):
                # A dict is written as the record that has exactly its fields, but a model may accept other fields.
                is_clear = self._form is Form.PYTHON and branch["type"] in RECORDS and shapes[_field_names(branch)] == 1
                if branch["type"] in (*RECORDS, "map") and not is_clear:
                    built[number] = self._with(built[number], self._naming(branch, is_choice=records > 1))
        return built

    def _has_tag(self, record: dict[str, Any], field: str) -> bool:
        """Whether the model chooses the record's class by one of its values."""
        return any(each["name"] == self._hints.tags.get(field) for each in record["fields"])

    @cached_property
    def _evident(self) -> set[str]:
        """The records that only the class of their name can read, in each field where they occur."""
        if not self._hints.members:
            return set()
        uses = {(schema["name"], field) for _, field, schema in self._types.uses() if schema["type"] in RECORDS}
        return {name for name, _ in uses} - {name for name, field in uses if not self._is_evident(name, field)}

    def _is_evident(self, name: str, field: str) -> bool:
        record, members = self._types.named[name], self._hints.members.get(field, [])
        others = [member for member in members if not has_name(member.kind, all_names(record))]
        names = [each["name"] for each in record["fields"]]
        return len(others) == len(members) - 1 and all(member.needs_more_than(names) for member in others)

    def _naming(self, schema: dict[str, Any], *, is_choice: bool) -> dict[str, Any]:
        self.has_names = True
        return {"logicalType": _NAMED, "names": all_names(schema), "is_choice": is_choice}

    def _with(self, built: Any, hook: dict[str, Any]) -> Any:
        """Return a type with a hook that its other uses lack."""
        if isinstance(built, dict):
            return built | hook
        if built not in self._types.named:
            return {"type": built} | hook
        self._variants[alias := f"{built}#{len(self._variants)}"] = built, hook
        return alias


def needs_holder(root: Any) -> bool:
    return not isinstance(root, str) and (isinstance(root, list) or root["type"] != "record")


def prepared(root: Any, named: dict[str, Any], *, is_held: bool) -> Any:
    """Return a schema that fastavro does not parse again for each value.

    `is_held` makes the type the only field of a record, which has the same bytes.
    """
    if is_held:
        root = {"type": "record", "name": "Holder", "fields": [{"name": HOLDER_FIELD, "type": root}]}
    return root if isinstance(root, str) else root | {"__fastavro_parsed": True, "__named_schemas": named}


def _field_names(schema: dict[str, Any]) -> frozenset[str] | None:
    return frozenset(field["name"] for field in schema["fields"]) if schema["type"] in RECORDS else None


def _then(first: Convert | None, second: Convert, value: Any) -> Any:
    return second(value if first is None else first(value))


def _single_for_json(number: float) -> float | str:
    return float_for_json(shortest_single(number))


_FOR_JSON: dict[str, Convert] = {
    "bytes": to_base64,
    "fixed": to_base64,
    "double": float_for_json,
    "float": _single_for_json,
}


def _read_converted(data: Any, writer: Any, reader: Any) -> Any:
    return writer["convert"](data)


def _read_named(data: Any, writer: Any, reader: Any) -> Any:
    names = (*all_names(reader), *writer["names"]) if isinstance(reader, dict) else writer["names"]
    return named_dict(data, names, writer["is_choice"])


for _kind in (*NAMED_TYPES, "array", "map", "boolean", "int", "long", "float", "double", "bytes", "string"):
    LOGICAL_READERS[f"{_kind}-{_CONVERTED}"] = _read_converted
    LOGICAL_READERS[f"{_kind}-{_NAMED}"] = _read_named
