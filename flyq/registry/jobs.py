"""What `checker` and `conversion` exchange with their subprocesses, which run `worker`."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from flyq.model.limits import MIB
from flyq.schema.definition import Compatibility, Definition

SECONDS = 10.0
"""The time limit of one job."""
MAX_RESULT_BYTES = 8 * MIB
"""The size limit of one converted key or value. A byte can stand for a long name."""
RESPONSE_BYTES = MIB
"""The response to `Convert` ends with the result that reaches this size."""


class Parse(msgspec.Struct, tag=True):
    """Parses a schema. A new one must meet rules that other registries do not enforce."""

    definition: Definition
    is_new: bool


class Compare(msgspec.Struct, tag=True):
    """Checks a schema against earlier versions."""

    definition: Definition
    earlier: dict[int, Definition]
    level: Compatibility


class Load(msgspec.Struct, tag=True):
    """Prepares a schema for `Convert`. The response is empty."""

    token: bytes
    definition: Definition


class Action(IntEnum):
    """A method of `Payloads`."""

    SHOW = 0
    """`to_json_text`."""
    SEARCH = 1
    """`to_json`, as JSON text. Indexes store terms of this form."""
    WRITE = 2
    """`from_json_text`."""


class Item(msgspec.Struct, array_like=True):
    """A `conversion.Task`, with the token of its schema."""

    token: bytes
    data: bytes
    action: Action
    message: str


class Convert(msgspec.Struct, tag=True):
    """Converts keys and values. The response lists the first results: bytes, or the code and message of an error."""

    items: list[Item]


class Outcome(msgspec.Struct, frozen=True):
    """The result of `Parse` or `Compare`, unless `error` is the code of a `FlyqError`, whose message is then `text`.

    Attributes:
        text: The schema in the form to store.
        identity: Equal for equal schemas, however they are formatted.
        serialized: For Protobuf, the file descriptor in base64.
        problems: Why the schema is incompatible.
    """

    text: str = ""
    identity: str = ""
    serialized: str | None = None
    problems: list[str] = []
    error: int = 0
