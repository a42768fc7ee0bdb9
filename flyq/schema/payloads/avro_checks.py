"""Checks a value against an Avro schema, and converts it to data that fastavro writes without any decision.

fastavro alone would write 1.5 as 1, None as false, and a string as an array of characters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cache, cached_property, partial
from numbers import Integral
from operator import countOf
from typing import Any

import msgspec

from flyq.schema.payloads.avro_defaults import default_data
from flyq.schema.payloads.avro_logical import TEXT_CLASSES, Logical, logical_type
from flyq.schema.payloads.avro_types import RECORDS, AvroTypes, branch_name
from flyq.schema.payloads.avro_unions import Check, Union
from flyq.schema.values import BAD_VALUE, Form, Mismatch, NamedDict, expected, from_base64, to_float, within

_WRITTEN_AS_THEY_ARE = {"boolean": bool, "int": int, "long": int, "double": float, "string": str, "enum": str}
"""fastavro writes such a value unchanged, or raises an error."""
_DICTS = (dict, NamedDict)
_NULL = ("null", None)


class Checks:
    """Builds the `Check` for each type of a schema.

    Args:
        types: The schema.
        form: That of the values.
        is_thorough: Whether to check also what fastavro would refuse, so that the error names the field.
        is_probe: Whether to accept anything for a union of several branches besides null.
    """

    def __init__(self, types: AvroTypes, form: Form, *, is_thorough: bool = False, is_probe: bool = False) -> None:
        self._types, self._form, self._is_thorough, self._is_probe = types, form, is_thorough, is_probe
        records = {name: schema for name, schema in types.named.items() if schema["type"] in RECORDS}
        # Records can refer to each other, so each gets its fields once all exist.
        fields: dict[str, list[tuple[str, type | None, Check]]] = {name: [] for name in records}
        self._records = {name: self._record(schema, fields[name]) for name, schema in records.items()}
        for name, schema in records.items():
            fields[name] += [
                (each["name"], self._trusted(each["type"]), self.of(each["type"])) for each in schema["fields"]
            ]

    def of(self, schema: Any) -> Check:
        schema = self._types.resolve(schema)
        match schema["type"]:
            case "record" | "error":
                return self._records[schema["name"]]
            case "union":
                return self._union(schema["branches"])
            case "array":
                return partial(_array, self._trusted(schema["items"]), self.of(schema["items"]))
            case "map":
                return partial(_map, self.of("string"), self._trusted(schema["values"]), self.of(schema["values"]))
        if (logical := logical_type(schema)) is not None:
            return partial(_parsed, logical) if logical.takes_text(self._form) else logical.dump
        return _scalar(schema, self._form)

    def union(self, branches: list[Any]) -> Union:
        resolved = [self._types.resolve(branch) for branch in branches]
        return Union(resolved, [self._probes.of(branch) for branch in resolved], self._form)

    @cached_property
    def _probes(self) -> Checks:
        return Checks(self._types, self._form, is_thorough=True, is_probe=True)

    def _trusted(self, schema: Any) -> type | None:
        schema = self._types.resolve(schema)
        if self._is_thorough or logical_type(schema):
            return None
        return (
            bytes
            if schema["type"] == "bytes" and self._form is not Form.JSON
            else _WRITTEN_AS_THEY_ARE.get(schema["type"])
        )

    def _record(self, schema: dict[str, Any], fields: list[tuple[str, type | None, Check]]) -> Check:
        declared = {field["name"]: field for field in schema["fields"]}
        count, default = len(declared), cache(lambda name: default_data(declared[name], self._types))

        def check(value: Any) -> Any:
            if type(value) not in _DICTS or len(value) != count:
                return check_unusual(value)
            data = value
            try:
                for name, trusted, check_field in fields:
                    if type(item := value[name]) is not trusted:
                        if data is value:
                            data = value.copy()
                        data[name] = check_field(item)
            except KeyError:
                return check_unusual(value)
            except BAD_VALUE as error:
                raise within(name, error) from None
            return data

        def check_unusual(value: Any) -> Any:
            if type(value) is not dict and not isinstance(value, Mapping):
                raise expected("a record", value)
            for name in value:
                if name not in declared:
                    raise within(name, Mismatch(f"the record {schema['name']} has no such field"))
            data = {}
            try:
                for name, trusted, check_field in fields:
                    if name not in value:
                        data[name] = default(name)
                    else:
                        data[name] = item if type(item := value[name]) is trusted else check_field(item)
            except BAD_VALUE as error:
                raise within(name, error) from None
            return data

        return check

    def _union(self, branches: list[Any]) -> Check:
        names = [branch_name(self._types.resolve(branch)) for branch in branches]
        is_choice = len(names) - names.count("null") != 1
        if is_choice and self._is_probe:
            return _anything
        checks = [self.of(branch) for branch in branches]
        union = None if self._is_probe else self.union(branches)

        def check_choice(value: Any) -> Any:
            assert union is not None
            number, inner = union.choose(value)
            return names[number], checks[number](inner)

        if is_choice:
            return check_choice
        [(name, check)] = [each for each in zip(names, checks, strict=True) if each[0] != "null"]
        trusted = self._trusted(branches[names.index(name)])
        is_nullable, may_be_named = "null" in names, self._form is Form.PYTHON

        def check_optional(value: Any) -> Any:
            if type(value) is trusted:
                return name, value
            if value is None and is_nullable:
                return _NULL
            if may_be_named and (type(value) is tuple or (type(value) is dict and "-type" in value)):
                return value if union is None else check_choice(value)
            return name, check(value)

        return check_optional


def _anything(value: Any) -> Any:
    return value


def _parsed(logical: Logical, value: Any) -> Any:
    return logical.dump(logical.parse(value) if isinstance(value, str) else value)


def _array(trusted: type | None, check: Check, value: Any) -> Any:
    if type(value) is not list and (
        not isinstance(value, Collection) or isinstance(value, str | bytes | bytearray | Mapping)
    ):
        raise expected("an array", value)
    if trusted is not None and type(value) is list and countOf(map(type, value), trusted) == len(value):
        return value
    data: list[Any] = []
    try:
        data.extend(map(check, value))  # keeps the items before an error, which gives its position
    except BAD_VALUE as error:
        raise within(len(data), error) from None
    return data


def _map(check_key: Check, trusted: type | None, check: Check, value: Any) -> Any:
    if type(value) is not dict and not isinstance(value, Mapping):
        raise expected("a map", value)
    data = {}
    try:
        for key, item in value.items():
            data[key if type(key) is str and key.isascii() else check_key(key)] = (
                item if type(item) is trusted else check(item)
            )
    except BAD_VALUE as error:
        raise within(key, error) from None
    return data


def _scalar(schema: dict[str, Any], form: Form) -> Check:
    match schema["type"]:
        case "null":
            return partial(_instance, type(None), "null")
        case "boolean":
            return partial(_instance, bool, "a boolean")
        case "int" | "long":
            return partial(_integer, 2**31 if schema["type"] == "int" else 2**63)
        case "float" | "double":
            return partial(_float, form, schema["type"] == "float")
        case "string":
            return _model_text if form is Form.MODEL else _text
        case "enum":
            return partial(_symbol, frozenset(schema["symbols"]), schema["name"])
    return partial(_bytes, form is Form.JSON, schema["size"] if schema["type"] == "fixed" else None)


def _instance(kind: type, what: str, value: Any) -> Any:
    if type(value) is not kind:
        raise expected(what, value)
    return value


def _integer(limit: int, value: Any) -> int:
    if type(value) is not int and (isinstance(value, bool) or not isinstance(value, Integral)):
        raise expected("an integer", value)
    if not -limit <= (number := int(value)) < limit:
        raise Mismatch(f"the integer is outside {-limit} to {limit - 1}")
    return number


def _float(form: Form, is_single: bool, value: Any) -> float:
    if type(value) is float and -1e38 < value < 1e38:
        return value
    return to_float(value, form, is_single=is_single)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise expected("a string", value)
    if not value.isascii():
        value.encode()  # refuses a lone surrogate
    return str.__str__(value)


def _model_text(value: Any) -> str:
    return _text(msgspec.to_builtins(value) if isinstance(value, TEXT_CLASSES) else value)


def _symbol(symbols: frozenset[str], name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise expected(f"a symbol of {name}", value)
    if (symbol := str.__str__(value)) not in symbols:
        raise Mismatch(f"the enum {name} has no symbol {symbol[:100]!r}")
    return symbol


def _bytes(is_base64: bool, size: int | None, value: Any) -> bytes:
    if is_base64:
        value = from_base64(value)
    elif not isinstance(value, bytes | bytearray):
        raise expected("bytes", value)
    if size is not None and len(value) != size:
        raise Mismatch(f"expected {size} bytes, not {len(value)}")
    return bytes(value)
