"""The parts of a schema's identity. This module needs none of the `schema` extra's libraries.

An identity is a digest. If a Protobuf file's message indexes depend on its `Numbering`, that follows as a *variant*.
"""

from __future__ import annotations

_AMBIGUOUS = "/ambiguous"


def with_variant(digest: str, variant: str, *, is_ambiguous: bool) -> str:
    """`is_ambiguous` means that the same indexes name different messages in two variants."""
    return f"{digest}/{variant}{_AMBIGUOUS if is_ambiguous else ''}"


def digest_of(identity: str) -> str:
    """Return what all variants of a schema share."""
    return identity.partition("/")[0]


def variant_of(identity: str) -> str:
    """Return the variant, or "" if the schema has only one."""
    return identity.removesuffix(_AMBIGUOUS).partition("/")[2]


def is_ambiguous(identity: str) -> bool:
    """Return whether a record of one variant can be misread with another."""
    return identity.endswith(_AMBIGUOUS)
