"""The terms of a schema registry. This module needs none of the `schema` extra's libraries."""

from __future__ import annotations

from enum import StrEnum

import msgspec


class SchemaType(StrEnum):
    """A schema's language, as Confluent's API names it."""

    AVRO = "AVRO"
    PROTOBUF = "PROTOBUF"
    JSON = "JSON"


class Reference(msgspec.Struct, frozen=True):
    """A registered schema that another one uses under `name`: a full Avro name, an import path or a `$ref`."""

    name: str
    subject: str
    version: int


class Definition(msgspec.Struct, frozen=True):
    """A schema with everything that is needed to parse it.

    Attributes:
        type: The schema's language.
        text: The schema. Protobuf may also be a file descriptor in base64.
        imports: The name and text of each schema that it refers to, directly or not, each after those that it uses.
    """

    type: SchemaType
    text: str
    imports: tuple[tuple[str, str], ...] = ()


class Compatibility(StrEnum):
    """What a subject requires of a new version."""

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"

    @property
    def backward(self) -> bool:
        """Whether the new version must read records of earlier ones."""
        return self.startswith(("BACKWARD", "FULL"))

    @property
    def forward(self) -> bool:
        """Whether earlier versions must read records of the new one."""
        return self.startswith(("FORWARD", "FULL"))

    @property
    def transitive(self) -> bool:
        """Whether that applies to all earlier versions, instead of the latest."""
        return self.endswith("TRANSITIVE")
