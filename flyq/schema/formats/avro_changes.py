"""Avro's schema resolution, by the `avro` library, with reasons that name the field and a check of logical types."""

from __future__ import annotations

import warnings
from collections import Counter, defaultdict
from typing import Any

from avro import compatibility, schema
from avro.compatibility import SchemaCompatibilityResult, SchemaCompatibilityType, SchemaIncompatibilityType
from avro.errors import AvroException, IgnoredLogicalType
from avro.name import Names

from flyq.model.errors import InvalidSchema
from flyq.schema.formats.base import cause

_MAX_BRANCHES = 5
"""The most that a reason lists of a union."""
_MISSING_SYMBOLS = SchemaIncompatibilityType.missing_enum_symbols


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
    return checker.reasons or [checker.mismatch(reader, writer)]


class _Checker(compatibility.ReaderWriterCompatibilityChecker):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.reasons: list[str] = []
        self._results: dict[tuple[int, int], SchemaCompatibilityResult] = {}
        self._unions: dict[int, _Branches] = {}

    def get_compatibility(self, reader: Any, writer: Any, *_: Any, **__: Any) -> SchemaCompatibilityResult:
        # The library's own memo has a hash with many collisions.
        if (key := (id(reader), id(writer))) not in self._results:
            self._results[key] = compatibility.CompatibleResult  # for a type that contains itself
            self._results[key] = self.calculate_compatibility(reader, writer, [])
        return self._results[key]

    def calculate_compatibility(self, reader: Any, writer: Any, location: list[str]) -> SchemaCompatibilityResult:
        if writer.type == "union":
            is_readable = not self._unreadable_branches(reader, writer)
        elif reader.type == "union":
            is_readable = self._union_reads(reader, writer)
        elif _changes_meaning(reader, writer):
            is_readable = False
        else:
            return super().calculate_compatibility(reader, writer, location)
        return compatibility.CompatibleResult if is_readable else compatibility.type_mismatch(reader, writer, location)

    def _unreadable_branches(self, reader: Any, writer: Any) -> list[Any]:
        return [branch for branch in writer.schemas if _failed(self.get_compatibility(reader, branch))]

    def _union_reads(self, reader: Any, writer: Any) -> bool:
        results = [not _failed(self.get_compatibility(branch, writer)) for branch in self._choices(reader, writer)]
        # Readers choose a named type's branch by its name alone, so each that they may choose must fit.
        return any(results) and (all(results) or not isinstance(writer, schema.NamedSchema))

    def _choices(self, reader: Any, writer: Any) -> list[Any]:
        if id(reader) not in self._unions:
            self._unions[id(reader)] = _Branches(reader)
        return self._unions[id(reader)].choices(writer)

    def mismatch(self, reader: Any, writer: Any) -> str:
        """Describe why a type cannot be read, if no field within it is the cause."""
        if symbols := self._missing_symbols(reader, writer):
            return symbols
        if writer.type == "union" and len(writer.schemas) > _MAX_BRANCHES:
            writer = self._unreadable_branches(reader, writer)[0]
        return f"{_describe(writer)} cannot be read as {_describe(reader)}"

    def _missing_symbols(self, reader: Any, writer: Any) -> str:
        if writer.type == "union":
            pairs = [(reader, branch) for branch in self._unreadable_branches(reader, writer)]
        elif reader.type == "union":
            pairs = [(branch, writer) for branch in self._choices(reader, writer)]
        elif reader.type == writer.type and reader.type in ("array", "map"):
            pairs = [(_element(reader), _element(writer))]
        elif self.get_compatibility(reader, writer).incompatibilities == [_MISSING_SYMBOLS]:
            known = set(reader.symbols)
            missing = ", ".join(symbol for symbol in writer.symbols if symbol not in known)
            return f"enum {reader.name} lacks {missing}, and has no default"
        else:
            pairs = []
        return next(filter(None, (self._missing_symbols(*pair) for pair in pairs)), "")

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
            self.reasons.append(f"{where}: {self.mismatch(field.type, written.type)}")
        return not _failed(result)


def _names(field: Any) -> set[str]:
    return {field.name, *(field.props.get("aliases") or ())}


class _Branches:
    """The branches of a reader's union. The library would compare each with each of the writer's."""

    def __init__(self, union: Any) -> None:
        self._unnamed = [each for each in union.schemas if not isinstance(each, schema.NamedSchema)]
        self._by_full_name: dict[tuple[str, str], list[Any]] = defaultdict(list)
        self._by_name: dict[tuple[str, str], list[Any]] = defaultdict(list)
        for each in union.schemas:
            if isinstance(each, schema.NamedSchema):
                self._by_full_name[each.type, each.fullname].append(each)
                for name in {name.rpartition(".")[2] for name in _names(each)}:
                    self._by_name[each.type, name].append(each)

    def choices(self, writer: Any) -> list[Any]:
        """Return the branches that a reader may choose for a type."""
        if not isinstance(writer, schema.NamedSchema):
            return self._unnamed
        return self._by_full_name[writer.type, writer.fullname] or self._by_name[writer.type, writer.name]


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


def _element(type_: Any) -> Any:
    return type_.items if type_.type == "array" else type_.values


def _describe(type_: Any) -> str:
    if type_.type == "union":
        more = len(type_.schemas) - _MAX_BRANCHES
        return " or ".join(map(_describe, type_.schemas[:_MAX_BRANCHES])) + (f" or {more} more" if more > 0 else "")
    if type_.type in ("array", "map"):
        return f"{type_.type} of ({_describe(_element(type_))})"
    if (logical := type_.props.get("logicalType")) == "decimal":
        return f"{type_.type} decimal({type_.props.get('precision')}, {type_.props.get('scale', 0)})"
    if type_.type == "enum":
        return f"enum {type_.name} of {len(type_.symbols)} symbols"
    if type_.type == "fixed":
        return f"fixed {type_.name} of {type_.size} bytes"
    return f"record {type_.name}" if type_.type == "record" else str(logical or type_.type)
