"""What the readers and writers of all formats agree on about values."""

from __future__ import annotations

import binascii
import math
import re
import struct
from base64 import b64decode, b64encode
from decimal import Decimal
from enum import StrEnum
from numbers import Real
from typing import Any

MAX_CAUSE_LENGTH = 300  # a library's error may quote the whole value
_NON_FINITE = ("NaN", "Infinity", "-Infinity")
_FLOAT = struct.Struct("<f")
_URL_SAFE = str.maketrans("-_", "+/")


class Form(StrEnum):
    """How data holds the types that JSON lacks, such as bytes and times."""

    PYTHON = "python"
    """As objects."""
    MODEL = "model"
    """Likewise, but the data comes from a model or goes to one."""
    JSON = "json"
    """As text. An Avro union's value is wrapped in an object with its branch's name, unless the value shows that."""
    SEARCH = "search"
    """Like `JSON` without those wrappers, so that a path does not depend on the branch. It cannot be written."""

    @property
    def is_json(self) -> bool:
        return self in (Form.JSON, Form.SEARCH)


class NamedDict(dict[str, Any]):
    """A record, map or message that is written as the type that it was read as.

    Attributes:
        names: The type's name, and then its aliases.
        is_choice: Whether the writer could have chosen another record in its place.
    """

    names: tuple[str, ...] = ()
    is_choice = False


def named_dict(data: Any, names: tuple[str, ...], is_choice: bool = False) -> NamedDict:
    result = NamedDict(data)
    result.names, result.is_choice = names, is_choice
    return result


class NamedText(str):
    """The value of a model's enum."""

    names: tuple[str, ...] = ()


def name_key(name: str) -> str:
    """Return what a type's name has in common with that of its class, such as `Page[int]` for `shop.Page_int_`."""
    return re.sub(r"[\W_]", "", name.rpartition(".")[2])


class Mismatch(ValueError):
    """A value does not fit its type. Each container adds its part of the path while the error passes it."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self._path: list[str] = []

    def __str__(self) -> str:
        path = ".".join(self._path[::-1])[-MAX_CAUSE_LENGTH // 2 :]
        return f"{path}: {self.args[0]}" if path else str(self.args[0])


def within(part: object, error: Exception) -> Mismatch:
    """Return the error for a container, from that of its field, item or key."""
    mismatch = error if isinstance(error, Mismatch) else Mismatch(str(error))
    mismatch._path.append(str(part).encode(errors="replace").decode())
    return mismatch


BAD_VALUE = (ValueError, TypeError, ArithmeticError)


def expected(what: str, value: Any) -> Mismatch:
    return Mismatch(f"expected {what}, not {'null' if value is None else type(value).__name__}")


def to_base64(data: bytes) -> str:
    return b64encode(data).decode()


def from_base64(text: Any) -> bytes:
    """Accept both alphabets, with or without padding."""
    if not isinstance(text, str):
        raise expected("base64", text)
    try:
        return b64decode(text.translate(_URL_SAFE) + "=" * (-len(text) % 4), validate=True)
    except (binascii.Error, ValueError):
        raise Mismatch("the text is not base64") from None


def float_for_json(number: float) -> float | str:
    if math.isfinite(number):
        return number
    return "NaN" if math.isnan(number) else "Infinity" if number > 0 else "-Infinity"


def to_float(value: Any, form: Form, *, is_single: bool = False) -> float:
    """Round a number to its type's precision, but never to infinity."""
    if form is Form.JSON and type(value) is str and value in _NON_FINITE:
        return float(value)
    if isinstance(value, bool) or not isinstance(value, (Real, Decimal) if form is Form.JSON else Real):
        raise expected("a number", value)
    try:
        number = float(value)
        if is_single:
            _FLOAT.pack(number)
        if math.isinf(number) and number != value:
            raise OverflowError
    except OverflowError:
        raise Mismatch(f"the number is too large for a {'float' if is_single else 'double'}") from None
    return number


def shortest_single(number: float) -> float:
    """Return the number with the fewest digits that is the same float of 32 bits."""
    for digits in range(6, 10):
        short = float(f"{number:.{digits}g}")
        try:
            if _FLOAT.pack(short) == _FLOAT.pack(number):
                return short
        except OverflowError:  # rounding has passed the largest float
            continue
    return number
