"""What the three schema languages have in common."""

from __future__ import annotations

import hashlib
import re
from abc import ABC, abstractmethod
from typing import Any, Self

import msgspec

from flyq.model.errors import InvalidSchema, UsageError
from flyq.model.limits import MAX_SCHEMA_DEPTH

_MAX_CAUSE_LENGTH = 500
_BYTE = re.compile(r" \(byte (\d+)\)$")


class ParsedSchema(ABC):
    """A schema with its references resolved."""

    @property
    @abstractmethod
    def identity(self) -> str:
        """A digest of the schema and those that it uses, which does not depend on how they are formatted."""

    @property
    @abstractmethod
    def text(self) -> str:
        """The form that a registry stores and returns."""

    @property
    def serialized(self) -> str | None:
        """For Protobuf, the file descriptor in base64."""
        return None

    def check_new(self) -> None:  # noqa: B027
        """Raise `InvalidSchema` for a fault that does not prevent reading, but that a new schema must not have."""

    @abstractmethod
    def problems_reading(self, writer: Self) -> list[str]:
        """Return why this schema may fail to read, or may misread, a record that was written with `writer`."""


def load_json(text: str, what: str) -> Any:
    """Return the value of a schema that is written in JSON. Raises `InvalidSchema`, which calls it `what`."""
    too_deep = InvalidSchema(f"{what} is nested more than {MAX_SCHEMA_DEPTH} levels deep")
    try:
        document = msgspec.json.decode(text)
    except RecursionError:
        raise too_deep from None
    except msgspec.DecodeError as error:
        raise InvalidSchema(f"{what} is not JSON: {_with_line(str(error), text)}") from None
    level = [document]
    for _ in range(MAX_SCHEMA_DEPTH):
        level = [child for value in level for child in _children(value)]
    if any(isinstance(value, dict | list) for value in level):
        raise too_deep
    return document


def _with_line(message: str, text: str) -> str:
    """Replace the offset in one of msgspec's errors with a line and column. Only truncated input has none."""
    data, offset = text.rstrip().encode(), _BYTE.search(message)
    lines = data[: int(offset[1]) if offset else None].decode(errors="ignore").split("\n")
    return f"{_BYTE.sub('', message)} (line {len(lines)}, column {len(lines[-1]) + 1})"


def _children(value: Any) -> Any:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list) else ()


def compact_json(text: str) -> str:
    """Return JSON without white space. The order of keys and the digits of numbers are kept."""
    return msgspec.json.format(text, indent=-1)


def digest(*parts: Any) -> str:
    """Return a digest of JSON values that does not depend on the order of their keys."""
    return hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()


def missing_extra(error: ImportError) -> UsageError:
    """Return the error for a library of the `schema` extra that cannot be imported."""
    return UsageError(f"schemas need FlyQ's schema extra; install FlyQ with [schema] after its name or path ({error})")


def cause(error: BaseException) -> str:
    """Return a library's error as one short line. Some of them quote the whole schema."""
    text = " ".join(str(error).split())
    if not text or isinstance(error, LookupError | AttributeError | TypeError):
        text = f"{type(error).__name__}: {text}"
    return text[:_MAX_CAUSE_LENGTH]
