"""Decodes and checks what clients send to the registry. No I/O."""

from __future__ import annotations

from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from flyq.model.errors import InvalidSchema
from flyq.model.limits import MAX_SCHEMA_IMPORTS, MIB
from flyq.model.messages.registry import LATEST
from flyq.registry.errors import Code
from flyq.registry.records import CONTEXT_PREFIX, Version
from flyq.registry.state import RegistryState
from flyq.schema.definition import Reference, SchemaType

MAX_BODY_BYTES = 4 * MIB
MAX_SUBJECT = 255
MAX_ID = 2**31 - 1
"""Also the highest version. Clients read both as signed 32-bit numbers."""

_T = TypeVar("_T")
_Number = Annotated[int, Meta(ge=-1, le=MAX_ID)]


class Submission(msgspec.Struct, rename="camel"):
    """A schema as a client sends it. Only an import chooses its `id` and `version`."""

    schema: Annotated[str, Meta(min_length=1)]
    schema_type: SchemaType | None = None
    references: Annotated[list[Reference], Meta(max_length=MAX_SCHEMA_IMPORTS)] | None = None
    id: _Number | None = None
    version: _Number | None = None
    metadata: dict[str, Any] | None = None
    rule_set: dict[str, Any] | None = None

    @property
    def chosen_id(self) -> int | None:
        """The id to import the schema with, if any."""
        return None if self.id is None or self.id < 0 else self.id

    def as_version(self, state: RegistryState, subject: str) -> Version:
        """Return it as a version that has no number and no id yet. References to the latest version get its number."""
        references = tuple(_pinned(state, reference) for reference in self.references or ())
        return Version(subject, 0, 0, self.schema, self.schema_type or SchemaType.AVRO, references or None)


def _pinned(state: RegistryState, reference: Reference) -> Reference:
    versions = state.versions(reference.subject) if reference.version == LATEST else None
    return replace(reference, version=versions[-1].version) if versions else reference


def decode_body(body: bytes, kind: type[_T], code: Code) -> _T:
    """Decode a request's JSON. Raises the error of `code`."""
    if len(body) > MAX_BODY_BYTES:
        raise code.error(f"the request has {len(body)} bytes; the limit is {MAX_BODY_BYTES}")
    try:
        return msgspec.json.decode(body, type=kind)
    except (ValueError, RecursionError) as error:
        raise code.error(f"the request is not valid: {str(error)[:300]}") from None


def decode_submission(body: bytes) -> Submission:
    """Decode a schema's request. Raises `RegistryRefused` or `InvalidSchema`."""
    submission = decode_body(body, Submission, Code.INVALID_SCHEMA)
    for name, value in (("metadata", submission.metadata), ("ruleSet", submission.rule_set)):
        if value and any(value.values()):
            raise InvalidSchema(f"FlyQ's registry does not support {name}")
    return submission


def check_subject(subject: str) -> None:
    """Raise `RegistryRefused` unless a new subject may have this name."""
    if not 0 < len(subject) <= MAX_SUBJECT or not subject.isprintable():
        raise Code.INVALID_SUBJECT.error(f"a subject must have 1 to {MAX_SUBJECT} printable characters")
    if subject.startswith(CONTEXT_PREFIX):
        raise Code.INVALID_SUBJECT.error("FlyQ's registry has no contexts, so a subject cannot start with ':.'")
