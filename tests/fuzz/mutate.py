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
MAX_INPUT_BYTES = 8192
"""The maximum input size. Longer inputs are slower and find nothing more."""
_REPLACEMENTS: tuple[Any, ...] = (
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


_NO_DOCUMENT = object()
"""Marks an input that contains no valid document."""
_REPEAT_COUNTS = (1, 2, 30)
_ORDERS: tuple[Literal["big", "little"], ...] = ("big", "little")
_TEXT_FRAGMENTS = ("", "0", "-1", ".", ",", ":", "/", "*", "ä", "\n", "a" * 300)
_NUMBERS = [
    (number & (1 << 8 * width) - 1).to_bytes(width, order)
    for width in (1, 2, 4, 8)
    for number in INTERESTING
    for order in _ORDERS
]


class Mutator:
    """Mutates the `known` inputs, to which the caller may add.

    It must be as fast as the parsers, so it draws numbers with `random()` only, decodes each document once, and copies
    only the containers on the path to a change.
    """

    def __init__(self, random: Random, target: Target, known: Sequence[bytes]) -> None:
        self._random = random
        self._draw = random.random
        self._seal = target.seal
        self._tree = target.tree
        self._known = known
        self._document = cache(self._read)

    def next(self) -> bytes:
        """Return a mutated input, usually with valid checksums, or occasionally random bytes."""
        draw = self._draw
        if draw() < 0.02:
            return self._random.randbytes(int(draw() * 200))
        data = self._known[int(draw() ** 0.75 * len(self._known))]  # favour later inputs: they reach more code
        if self._tree is None or draw() >= 0.6:
            data = self._mutate_bytes(data)
        else:
            data = self._mutate_document(data)
            if draw() < 0.2:
                data = self._mutate_bytes(data)
        return data if self._seal is None or draw() < 0.1 else self._seal(data)

    def _mutate_bytes(self, data: bytes) -> bytes:
        """Apply one or more byte mutations at random positions."""
        mutated = bytearray(data)
        _mutate_in_place(self._random, mutated, self._known)
        while self._draw() < 0.6:
            _mutate_in_place(self._random, mutated, self._known)
        return bytes(mutated[:MAX_INPUT_BYTES])

    def _mutate_document(self, data: bytes) -> bytes:
        """Change values in the input's document. An input without a valid document is returned unchanged."""
        tree, value = self._tree, self._document(data)
        if tree is None or value is _NO_DOCUMENT:
            return data
        try:
            value = _mutate_value(self._random, value)
            while self._draw() < 0.37:
                value = _mutate_value(self._random, value)
            return (data[: tree.offset] + tree.dump(value))[:MAX_INPUT_BYTES]
        except Exception:  # the format cannot encode this value
            return data

    def _read(self, data: bytes) -> Any:
        """Return the input's document, or `_NO_DOCUMENT`."""
        try:
            return self._tree and self._tree.load(data[self._tree.offset :])
        except Exception:  # corrupted by an earlier mutation
            return _NO_DOCUMENT


def _mutate_in_place(random: Random, data: bytearray, known: Sequence[bytes]) -> None:
    """Apply one mutation in place."""
    draw = random.random
    if not data:
        data += random.randbytes(1 + int(draw() * 19))
        return
    position = int(draw() * len(data))
    match int(draw() * 9):
        case 0:
            data[position] ^= 1 << int(draw() * 8)
        case 1:
            data[position] = int(draw() * 256)
        case 2:
            del data[position : position + 1 + int(random.expovariate(0.2))]
        case 3:
            data[position:position] = random.randbytes(1 + int(random.expovariate(0.3)))
        case 4:
            data[position:position] = data[position : position + 1 + int(draw() * 64)] * _REPEAT_COUNTS[int(draw() * 3)]
        case 5:
            number = _NUMBERS[int(draw() * len(_NUMBERS))]
            data[position : position + len(number)] = number
        case 6:
            del data[position:]
        case 7:
            other = known[int(draw() * len(known))]
            data[position:] = other[int(draw() * (len(other) + 1)) :]
        case _:
            other = known[int(draw() * len(known))]
            start = int(draw() * (len(other) + 1))
            data[position:position] = other[start : start + 1 + int(draw() * 16)]


def _mutate_value(random: Random, value: Any) -> Any:
    """Return a copy of `value` with one change at any depth."""
    draw = random.random
    if not (isinstance(value, list | dict) and value and draw() < 0.9):
        return _different_value(random, value)
    mutated: Any = value.copy()
    position = int(draw() * len(value))
    if isinstance(value, dict):
        _mutate_map(random, mutated, next(islice(value, position, None)))
        return mutated
    match int(draw() * 12):
        case 0:
            del mutated[position]
        case 1:
            mutated.insert(position, value[position])
        case 2:
            mutated.sort(key=lambda _: draw())
        case 3 if len(mutated) < 200:
            mutated *= (2, 2, 20)[int(draw() * 3)]
        case _:
            mutated[position] = _mutate_value(random, value[position])
    return mutated


def _mutate_map(random: Random, value: dict[Any, Any], key: Any) -> None:
    """Change this key or its value in place."""
    draw = random.random
    match int(draw() * 12):
        case 0:
            del value[key]
        case 1:
            value[_different_value(random, key) if draw() < 0.5 else _REPLACEMENTS[int(draw() * 14)]] = value[key]
        case _:
            value[key] = _mutate_value(random, value[key])


def _different_value(random: Random, value: Any) -> Any:
    """Return a different value, usually of the same type."""
    draw = random.random
    if draw() < 0.15:
        return _REPLACEMENTS[int(draw() * len(_REPLACEMENTS))]
    match value:
        case bool():
            return not value
        case int():
            number = INTERESTING[int(draw() * len(INTERESTING))]
            return (value + 1, value - 1, -value, number, -number, value ^ 1 << int(draw() * 64))[int(draw() * 6)]
        case str():
            position = int(draw() * (len(value) + 1))
            return (
                value[:position]
                + (*_TEXT_FRAGMENTS, value)[int(draw() * (len(_TEXT_FRAGMENTS) + 1))]
                + value[position + int(draw() * 2) :]
            )
        case bytes():
            mutated = bytearray(value)
            _mutate_in_place(random, mutated, (value,))
            return bytes(mutated)
    return _REPLACEMENTS[int(draw() * len(_REPLACEMENTS))]
