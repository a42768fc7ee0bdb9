"""Reads and writes YAML files.

Values are built from PyYAML's events. Its loaders would turn names such as `no`, `010` and `1.10` into other values,
silently use the last of two equal keys, and accept unlimited nesting and aliases.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import yaml

from flyq.model.errors import UsageError

YAML_SUFFIXES = (".yaml", ".yml")
_MAX_DEPTH = 32
_SECTION_DEPTH = 2
_MAX_VALUES = 1_000_000
"""An alias counts as all the values that it repeats, and long text as one value for each `_VALUE_CHARACTERS`."""
_VALUE_CHARACTERS = 64
_CONSTANTS = {"": None, "~": None, "null": None, "true": True, "false": False}
_HELM_NUMBER = re.compile(r"[0-9](\.[0-9]+)?e\+[0-9]{2}")


def parse_yaml(text: str, path: str) -> object:
    """Parse one document. Keys are text, and so are scalars other than null, true, false and numbers like `6e+08`.

    Raises `UsageError`, which never quotes a value.
    """
    try:
        events = yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        builder, found = _Builder(events, path), None
        for event in events:
            if isinstance(event, yaml.NodeEvent) and (document := builder.value(event, 0)) is not None:
                if found is not None:
                    raise builder.error(event, "a second document starts here; merge the two")
                found = document
    except yaml.MarkedYAMLError as error:
        place = f" (at line {mark.line + 1}, column {mark.column + 1})" if (mark := error.problem_mark) else ""
        hint = "; quote a value that starts with *" if "alias" in (error.context or "") else ""
        hint = hint or ("; indent with spaces, not tabs" if re.search(r"(?m)^ *\t", text) else "")
        raise UsageError(f"{path} is not valid YAML: {error.problem}{place}{hint}") from None
    except (yaml.YAMLError, ValueError):
        raise UsageError(f"{path} is not valid YAML: it has a control character or an invalid escape") from None
    if found is None:
        raise UsageError(f"{path} is empty")
    return found


def require_yaml_value(mapping: Mapping[str, object], key: str, name: str) -> None:
    """Raise `UsageError` if `mapping` is from `parse_yaml` and its `key` is null. The message calls the key `name`.

    An unset template variable leaves such a key. In JSON it is a syntax error, so a null there is intended.
    """
    if isinstance(mapping, _Mapping) and mapping[key] is None:
        raise UsageError(f"{name[:100]} has no value (line {mapping.lines[key]})")


def yaml_text(document: Mapping[str, Any]) -> str:
    """Format a document of JSON values."""
    return str(yaml.dump(json.loads(json.dumps(document)), Dumper=_Dumper, sort_keys=False, allow_unicode=True))


class _Dumper(yaml.SafeDumper):
    """Also quotes the text that only `parse_yaml` would read as a number."""


_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", _HELM_NUMBER, list("0123456789"))


class _Mapping(dict[str, object]):
    __slots__ = ("lines",)
    lines: dict[str, int]


class _Builder:
    def __init__(self, events: Iterator[Any], path: str) -> None:
        self._events, self._path = events, path
        self._anchors: dict[str, tuple[object, int]] = {}
        self._count = 0

    def error(self, event: Any, problem: str) -> UsageError:
        return UsageError(f"line {event.start_mark.line + 1} of {self._path}: {problem}")

    def value(self, event: Any, depth: int) -> object:
        """Build the value that starts with `event`."""
        if depth > _MAX_DEPTH:
            raise self.error(event, f"values are nested more than {_MAX_DEPTH} levels deep")
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise self.error(event, "the alias has no anchor before it; quote a value that starts with *")
            value, count = self._anchors[event.anchor]
            self._charge(event, count)
            return value
        if event.tag not in (None, "tag:yaml.org,2002:str"):
            raise self.error(event, "tags are not supported; quote a value that starts with !")
        before = self._count
        self._charge(event, 1)
        if isinstance(event, yaml.MappingStartEvent):
            value = self._mapping(depth + 1, in_braces=bool(event.flow_style))
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self.value(item, depth + 1) for item in self._children()]
        else:
            self._charge(event, len(event.value) // _VALUE_CHARACTERS)
            value = event.value if event.style or event.tag else _plain_scalar(event.value)
        if event.anchor:
            self._anchors[event.anchor] = value, self._count - before
        return value

    def _charge(self, event: Any, count: int) -> None:
        self._count += count
        if self._count > _MAX_VALUES:
            raise self.error(event, f"the file has more than {_MAX_VALUES:,} values, including those of its aliases")

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self, depth: int, *, in_braces: bool) -> _Mapping:
        found: dict[str, object] = {}
        lines: dict[str, int] = {}
        merged = _Mapping()
        merged.lines = {}
        without_value = []
        for event in self._children():
            key = self.value(event, depth)
            if isinstance(event, yaml.ScalarEvent):
                key = event.value
            if not isinstance(key, str):
                raise self.error(event, "a key must be text")
            if key in found:
                raise self.error(event, f"the key {key[:100]!r} appears twice")
            value = self.value(start := next(self._events), depth)
            if in_braces and value is None and isinstance(start, yaml.ScalarEvent) and not start.value:
                without_value.append(event)
            if key != "<<":
                found[key], lines[key] = value, event.start_mark.line + 1
                continue
            for source in reversed(value) if isinstance(value, list) else [value]:
                if not isinstance(source, _Mapping):
                    raise self.error(event, "<< must merge a mapping or a list of mappings")
                merged.update(source)
                merged.lines.update(source.lines)
        # A section of names alone, such as `topics: {a, b}`, has no value that a comma could have ended.
        if without_value and (depth != _SECTION_DEPTH or len(without_value) != len(found)):
            # The key is not quoted here, because it may be part of a value.
            raise self.error(
                without_value[0],
                f"the key at column {without_value[0].start_mark.column + 1} has no value; inside {{}}, a comma ends a "
                "value, so write a list as [a, b], and an empty entry as `name: {}`",
            )
        merged.update(found)
        merged.lines.update(lines)
        return merged


def _plain_scalar(text: str) -> object:
    if text in (text.lower(), text.title(), text.upper()) and text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    return float(text) if _HELM_NUMBER.fullmatch(text) else text
