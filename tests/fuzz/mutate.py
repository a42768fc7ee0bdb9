"""Mutate valid inputs into nearly valid ones for the fuzz targets. Deterministic for a given seed."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import islice
from random import Random
from typing import Any, Literal

from tests.fuzz.target import Target

INTERESTING = (
    0,
    1,
    2,
    0x7F,
    0x80,
    0xFF,
    0x7FFF,
    0x8000,
    0xFFFF,
    2**31 - 1,
    2**31,
    2**32 - 1,
    2**63 - 1,
    2**63,
    2**64 - 1,
)
MOST = 8192
"""Longest input; longer ones find nothing that these do not, only slower."""
_OTHERS: tuple[Any, ...] = (
    None,
    True,
    0,
    -1,
    2**64,
    0.5,
    float("inf"),
    float("nan"),
    "",
    "x",
    "\x00",
    "é" * 99,
    b"",
    b"x",
    b"\xff" * 99,
    [],
    [0],
    {},
    {"": 0},
)


_NONE = object()
"""What holds no document."""
_TIMES = (1, 2, 30)
_ORDERS: tuple[Literal["big", "little"], ...] = ("big", "little")
_PIECES = ("", "0", "-1", ".", ",", ":", "/", "*", "ä", "\n", "a" * 300)
_NUMBERS = [
    (number & (1 << 8 * width) - 1).to_bytes(width, order)
    for width in (1, 2, 4, 8)
    for number in INTERESTING
    for order in _ORDERS
]


class Damager:
    """Makes inputs of the known ones, to which others may be added meanwhile. Parsers are fast, so this must be too:
    numbers are drawn by `random()` alone, documents are read once, and a change copies only what lies on its way."""

    def __init__(self, random: Random, target: Target, known: Sequence[bytes]) -> None:
        self._random = random
        self._draw = random.random
        self._seal = target.seal
        self._tree = target.tree
        self._known = known
        self._document = cache(self._read)

    def next(self) -> bytes:
        """One of the known inputs with some damage, mostly with checksums that fit; now and then only noise."""
        draw = self._draw
        if draw() < 0.02:
            return self._random.randbytes(int(draw() * 200))
        data = self._known[int(draw() ** 0.75 * len(self._known))]  # late ones more often: they got the farthest
        if self._tree is None or draw() >= 0.6:
            data = self._in_bytes(data)
        else:
            data = self._in_document(data)
            if draw() < 0.2:
                data = self._in_bytes(data)
        return data if self._seal is None or draw() < 0.1 else self._seal(data)

    def _in_bytes(self, data: bytes) -> bytes:
        """With one change or some, wherever they fall."""
        changing = bytearray(data)
        _damage(self._random, changing, self._known)
        while self._draw() < 0.6:
            _damage(self._random, changing, self._known)
        return bytes(changing[:MOST])

    def _in_document(self, data: bytes) -> bytes:
        """The same input with another value in it; what is no document stays as it is."""
        tree, value = self._tree, self._document(data)
        if tree is None or value is _NONE:
            return data
        try:
            value = _changed(self._random, value)
            while self._draw() < 0.37:
                value = _changed(self._random, value)
            return (data[: tree.at] + tree.dump(value))[:MOST]
        except Exception:  # a value that the form does not have
            return data

    def _read(self, data: bytes) -> Any:
        """The document in it, or `_NONE`."""
        try:
            return self._tree and self._tree.load(data[self._tree.at :])
        except Exception:  # damage of before
            return _NONE


def _damage(random: Random, data: bytearray, known: Sequence[bytes]) -> None:
    """One change, in place."""
    draw = random.random
    if not data:
        data += random.randbytes(1 + int(draw() * 19))
        return
    at = int(draw() * len(data))
    match int(draw() * 9):
        case 0:
            data[at] ^= 1 << int(draw() * 8)
        case 1:
            data[at] = int(draw() * 256)
        case 2:
            del data[at : at + 1 + int(random.expovariate(0.2))]
        case 3:
            data[at:at] = random.randbytes(1 + int(random.expovariate(0.3)))
        case 4:
            data[at:at] = data[at : at + 1 + int(draw() * 64)] * _TIMES[int(draw() * 3)]
        case 5:
            number = _NUMBERS[int(draw() * len(_NUMBERS))]
            data[at : at + len(number)] = number
        case 6:
            del data[at:]
        case 7:
            other = known[int(draw() * len(known))]
            data[at:] = other[int(draw() * (len(other) + 1)) :]
        case _:
            other = known[int(draw() * len(known))]
            start = int(draw() * (len(other) + 1))
            data[at:at] = other[start : start + 1 + int(draw() * 16)]


def _changed(random: Random, value: Any) -> Any:
    """The same value but for one change somewhere below."""
    draw = random.random
    if not (isinstance(value, list | dict) and value and draw() < 0.9):
        return _other(random, value)
    changing: Any = value.copy()
    at = int(draw() * len(value))
    if isinstance(value, dict):
        _change_map(random, changing, next(islice(value, at, None)))
        return changing
    match int(draw() * 12):
        case 0:
            del changing[at]
        case 1:
            changing.insert(at, value[at])
        case 2:
            changing.sort(key=lambda _: draw())
        case 3 if len(changing) < 200:
            changing *= (2, 2, 20)[int(draw() * 3)]
        case _:
            changing[at] = _changed(random, value[at])
    return changing


def _change_map(random: Random, value: dict[Any, Any], key: Any) -> None:
    """One change at this key or below, in place."""
    draw = random.random
    match int(draw() * 12):
        case 0:
            del value[key]
        case 1:
            value[_other(random, key) if draw() < 0.5 else _OTHERS[int(draw() * 14)]] = value[key]
        case _:
            value[key] = _changed(random, value[key])


def _other(random: Random, value: Any) -> Any:
    """Another value, mostly of the same kind."""
    draw = random.random
    if draw() < 0.15:
        return _OTHERS[int(draw() * len(_OTHERS))]
    match value:
        case bool():
            return not value
        case int():
            number = INTERESTING[int(draw() * len(INTERESTING))]
            return (value + 1, value - 1, -value, number, -number, value ^ 1 << int(draw() * 64))[int(draw() * 6)]
        case str():
            at = int(draw() * (len(value) + 1))
            return value[:at] + (*_PIECES, value)[int(draw() * (len(_PIECES) + 1))] + value[at + int(draw() * 2) :]
        case bytes():
            changing = bytearray(value)
            _damage(random, changing, (value,))
            return bytes(changing)
    return _OTHERS[int(draw() * len(_OTHERS))]
