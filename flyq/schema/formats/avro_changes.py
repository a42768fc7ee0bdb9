"""Avro's schema resolution, by the `avro` library, with reasons that name the field and a check of logical types."""

from __future__ import annotations

import warnings
from collections import Counter
from typing import Any

from avro import compatibility, schema
from avro.compatibility import SchemaCompatibilityResult, SchemaCompatibilityType, SchemaIncompatibilityType
from avro.errors import AvroException, IgnoredLogicalType
from avro.name import Names

from flyq.model.errors import InvalidSchema
from flyq.schema.formats.base import cause


def load(document: Any, *, check_names: bool = False) -> schema.Schema:
    """Return the library's form of a self-contained schema. Raises `InvalidSchema`."""
    names = Names(validate_names=check_names)
    try:
        with warnings.catch_warnings(action="ignore", category=IgnoredLogicalType):
            result = schema.make_avsc_object(document, names, check_names, check_names)
        for named in names.names.values():
            aliases: Any = named.props.get("aliases")
            if named.namespace and aliases:
                # The library compares only full names, although an alias may omit its type's namespace.
                named.set_prop("aliases", [each if "." in each else f"{named.namespace}.{each}" for each in aliases])
    except (AvroException, TypeError, ValueError, AttributeError) as error:
        raise InvalidSchema(f"the schema is not valid Avro: {cause(error)}") from None
    return result


def problems(reader: schema.Schema, writer: schema.Schema) -> list[str]:
    """Return why `reader` cannot read all records of `writer`. Raises `InvalidSchema` if that cannot be decided."""
    checker = _Checker()
    try:
        result = checker.get_compatibility(reader, writer)
    except (AvroException, TypeError) as error:
        raise InvalidSchema(cause(error)) from None
    if not _failed(result):
        return []
    return checker.reasons or [_mismatch(reader, writer, result)]


class _Checker(compatibility.ReaderWriterCompatibilityChecker):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.reasons: list[str] = []

    def calculate_compatibility(self, reader: Any, writer: Any, location: list[str]) -> SchemaCompatibilityResult:
        if _changes_meaning(reader, writer):
            return compatibility.type_mismatch(reader, writer, location)
        # The library accepts any compatible branch of a union, but readers choose one by its name alone.
        if any(_failed(self.get_compatibility(branch, writer)) for branch in _branches_for(reader, writer)):
            return compatibility.type_mismatch(reader, writer, location)
        return super().calculate_compatibility(reader, writer, location)

    def check_reader_writer_record_fields(
        self, reader: Any, writer: Any, location: list[str]
    ) -> SchemaCompatibilityResult:
        if not compatibility.schema_name_equals(reader, writer):
            return compatibility.CompatibleResult  # the caller reports the name, so the fields are irrelevant
        written = {field.name: field for field in writer.fields}
        claims = Counter(name for field in reader.fields for name in _names(field))
        failures = [field for field in reader.fields if not self._reads_field(reader, field, written, claims)]
        return compatibility.type_mismatch(reader, writer, location) if failures else compatibility.CompatibleResult

    def _reads_field(self, record: Any, field: Any, fields: dict[str, Any], claims: Counter[str]) -> bool:
        """`fields` are the writer's, and `claims` counts the reader's fields that have each name or alias."""
        where = f"field {record.name}.{field.name}"
        matches = [fields[name] for name in _names(field) if name in fields]
        if not matches:
            if not field.has_default:
                self.reasons.append(f"{where} has no default, and the records lack it")
            return bool(field.has_default)
        written = matches[0]
        if len(matches) > 1 or claims[written.name] > 1:
            self.reasons.append(f"{where} is ambiguous, because an alias is also the name or alias of another field")
            return False
        known = len(self.reasons)
        result = self.get_compatibility(field.type, written.type)
        if _failed(result) and len(self.reasons) == known:  # otherwise, a field within it is the cause
            self.reasons.append(f"{where}: {_mismatch(field.type, written.type, result)}")
        return not _failed(result)


def _names(field: Any) -> set[str]:
    return {field.name, *(field.props.get("aliases") or ())}


def _branches_for(reader: Any, writer: Any) -> list[Any]:
    """Return the branches of a union that a reader may choose for a named type."""
    if reader.type != "union" or not isinstance(writer, schema.NamedSchema):
        return []
    branches = [each for each in reader.schemas if each.type == writer.type]
    exact = [each for each in branches if each.fullname == writer.fullname]
    return exact or [each for each in branches if writer.name in {name.rpartition(".")[2] for name in _names(each)}]


def _failed(result: SchemaCompatibilityResult) -> bool:
    return result.compatibility is not SchemaCompatibilityType.compatible


def _changes_meaning(reader: Any, writer: Any) -> bool:
    """Return whether the same bytes would be read as another number or time, which the library does not check."""
    read_as, written_as = reader.props.get("logicalType"), writer.props.get("logicalType")
    if not read_as or not written_as:
        return False
    if read_as == written_as == "decimal":
        narrower = reader.props.get("precision", 0) < writer.props.get("precision", 0)
        return bool(narrower or reader.props.get("scale", 0) != writer.props.get("scale", 0))
    return bool(read_as != written_as)


def _mismatch(reader: Any, writer: Any, result: SchemaCompatibilityResult) -> str:
    if reader.type == "enum" and result.incompatibilities == [SchemaIncompatibilityType.missing_enum_symbols]:
        known = set(reader.symbols)
        missing = ", ".join(symbol for symbol in writer.symbols if symbol not in known)
        return f"enum {reader.name} lacks {missing}, and has no default"
    return f"{_describe(writer)} cannot be read as {_describe(reader)}"


def _describe(type_: Any) -> str:
    if type_.type == "union":
        return " or ".join(map(_describe, type_.schemas))
    if type_.type in ("array", "map"):
        return f"{type_.type} of ({_describe(type_.items if type_.type == 'array' else type_.values)})"
    if (logical := type_.props.get("logicalType")) == "decimal":
        return f"{type_.type} decimal({type_.props.get('precision')}, {type_.props.get('scale', 0)})"
    if type_.type == "enum":
        return f"enum {type_.name} of {len(type_.symbols)} symbols"
    if type_.type == "fixed":
        return f"fixed {type_.name} of {type_.size} bytes"
    return f"record {type_.name}" if type_.type == "record" else str(logical or type_.type)
