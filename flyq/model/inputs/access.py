"""Parses the ACLs and password overlaps that users give in options and files."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flyq.model.errors import ConfigError, UsageError
from flyq.model.inputs.typed_names import as_stored, group_bytes
from flyq.model.security import MAX_PASSWORD_OVERLAP_MS, Acl, Operation, ResourceKind, check_denied_name, resource_name
from flyq.model.units import parse_duration_ms

OPERATIONS = sorted(operation.value for operation in Operation)


class Resource(NamedTuple):
    """An ACL resource: a kind and a name, prefix or wildcard."""

    kind: ResourceKind
    pattern: str
    prefix: bool = False


def parse_resource(kind: ResourceKind, text: str) -> Resource:
    """Parse a name, `PREFIX*` or `*`."""
    if text == "*":
        return Resource(kind, "*")
    prefix = text.endswith("*")
    name = text[:-1] if prefix else text
    if kind is ResourceKind.GROUP:
        name = resource_name(group_bytes(name))
    elif kind is ResourceKind.TRANSACTIONAL_ID:
        name = as_stored(name)
    return Resource(kind, name, prefix)


def build_acls(principal: str, operations: Sequence[str], resources: Sequence[Resource], *, allow: bool) -> list[Acl]:
    """Build one ACL for each operation on each resource."""
    return [
        Acl(principal, Operation(operation), resource.kind, resource.pattern, resource.prefix, allow)
        for resource in resources
        for operation in operations
    ]


def check_denied_names(kind: ResourceKind, texts: Iterable[str]) -> None:
    """Raise `InvalidName` for a misplaced `*`. This needs the typed text, because `parse_resource` escapes it."""
    for text in texts:
        check_denied_name(kind, text.removesuffix("*"))


def password_overlap_ms(option: str, text: str) -> int:
    """Convert the duration of an option or key to milliseconds. Raises `UsageError`."""
    try:
        overlap_ms = parse_duration_ms(text, could_mean_months=True)
    except ConfigError as error:
        raise UsageError(f"{option}: {error.message}") from None
    if not 0 < overlap_ms <= MAX_PASSWORD_OVERLAP_MS:
        raise UsageError(f"the password overlap must be a duration of at most 366d, such as 12h, not {text[:50]!r}")
    return overlap_ms
