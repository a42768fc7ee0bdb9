"""Take a record's key from a field of a line of JSON."""

from __future__ import annotations

import re

import msgspec

from flyq.model.errors import UsageError
from flyq.model.inputs.json_errors import non_finite_number
from flyq.model.nearest import misspelled

_OBJECT = msgspec.json.Decoder(dict[str, msgspec.Raw])
_STRING = msgspec.json.Decoder(str)
_CONTAINERS = {b"{": "an object", b"[": "an array"}
_NULL = b"null"
_DEFAULT_KEY_ADVICE = "-k KEY gives such lines a key"


class KeyField:
    """A path such as `customer.id`. A dot within a name is written `\\.`."""

    def __init__(self, path: str, default: bytes | None) -> None:
        """`default` is the key of a line in which the field is missing or null. Raises `UsageError`."""
        self._path, self._default = path, default
        self._names = [name.replace("\\.", ".") for name in re.split(r"(?<!\\)\.", path.removeprefix("."))]
        if not all(self._names):
            raise UsageError(f"--key-field takes a name, or a path such as customer.id, not {path!r}")

    def key_of(self, line: bytes) -> bytes:
        """Return a string as UTF-8, and a number or boolean as it is written. Raises `UsageError`."""
        try:
            return self._find(line)
        except UnicodeDecodeError:
            raise UsageError("is not valid UTF-8; save the input as UTF-8") from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise UsageError(
                non_finite_number(line, error)
                or f"is not a JSON object: {error}; write one object on each line, as jq -c prints them"
            ) from None

    def _find(self, line: bytes) -> bytes:
        fields = _OBJECT.decode(line)
        for depth, name in enumerate(self._names, 1):
            if name not in fields:
                return self._default_key(f"has no field {self._path!r}", fields, depth - 1)
            value = bytes(fields[name])
            if value == _NULL:
                return self._default_key(f"has null in {self._prefix(depth)!r}", {}, depth - 1)
            if depth < len(self._names):
                if not value.startswith(b"{"):
                    raise UsageError(f"has no field {self._path!r}, because {self._prefix(depth)!r} is not an object")
                fields = _OBJECT.decode(value)
        if kind := _CONTAINERS.get(value[:1]):
            raise UsageError(f"has {kind} in {self._path!r}; a key must be a string, a number or a boolean")
        return _STRING.decode(value.decode()).encode() if value.startswith(b'"') else value

    def _prefix(self, depth: int) -> str:
        return ".".join(self._names[:depth])

    def _default_key(self, problem: str, fields: dict[str, msgspec.Raw], index: int) -> bytes:
        """Return the default key, or raise `problem` with advice. `fields` lacks the name at `index` of the path."""
        if (dotted := ".".join(self._names[index:])) in fields:  # the default must not hide this mistake
            raise UsageError(f"{problem}; to select {dotted!r}, write a backslash before each dot in that name")
        if self._default is not None:
            return self._default
        similar = misspelled(self._names[index], list(fields))
        raise UsageError(f"{problem}; it has {similar[:100]!r}" if similar else f"{problem}; {_DEFAULT_KEY_ADVICE}")
