"""What `checker` and its subprocess, `worker`, send each other."""

from __future__ import annotations

import msgspec

from flyq.schema.definition import Compatibility, Definition

SECONDS = 10.0
"""The time limit of one job."""


class Parse(msgspec.Struct, tag=True):
    """Parses a schema. A new one must meet rules that other registries do not enforce."""

    definition: Definition
    is_new: bool


class Compare(msgspec.Struct, tag=True):
    """Checks a schema against earlier versions."""

    definition: Definition
    earlier: dict[int, Definition]
    level: Compatibility


class Outcome(msgspec.Struct, frozen=True):
    """The result of a job, unless `error` is the code of a `FlyqError`, whose message is then `text`.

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
