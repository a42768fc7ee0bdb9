"""What the strategies generate."""

import math
from typing import Any, NamedTuple

from flyq.schema.definition import Definition


class Sample(NamedTuple):
    """A value of a schema.

    Attributes:
        payload: Its bytes without the prefix, which FlyQ has not written.
        value: What `codecs.schema()` reads.
        given: What `codecs.schema()` writes it from. It names the branches of Avro's unions.
    """

    payload: bytes
    value: Any
    given: Any


class Case(NamedTuple):
    definition: Definition
    samples: list[Sample]


def is_same(left, right):
    """Like `==`, but NaN equals itself, and the types of scalars must be equal too."""
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(is_same(item, right[key]) for key, item in left.items())
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_same, left, right))
    if type(left) is type(right) is float and math.isnan(left):
        return math.isnan(right)
    return type(left) is type(right) and left == right
