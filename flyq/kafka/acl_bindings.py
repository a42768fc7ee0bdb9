"""Translates ACLs to and from Kafka's bindings, and matches Kafka's filters. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from msgspec.structs import astuple

from flyq.kafka.session import OPERATIONS
from flyq.kafka.tables.acls import AclBinding, AclFilter
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_ACL_PATTERN
from flyq.model.messages.security import AclInfo
from flyq.model.security import ANONYMOUS, CLUSTER, ResourceKind, check_pattern, check_principal, resource_name
from flyq.security.authz.authorizer import check_acl_operation

_ANY = 1
_MATCH, _LITERAL, _PREFIXED = 2, 3, 4
_DENY, _ALLOW = 2, 3
_ANONYMOUS, _CLUSTER = "User:ANONYMOUS", "kafka-cluster"
_KINDS = {2: ResourceKind.TOPIC, 3: ResourceKind.GROUP, 4: ResourceKind.CLUSTER, 5: ResourceKind.TRANSACTIONAL_ID}
_ESCAPED_KINDS = (ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID)
"""The kinds whose names may contain any bytes, which FlyQ's ACLs store in escaped form."""
_KIND_CODES = {kind: code for code, kind in _KINDS.items()}
_OPERATION_CODES = {operation: code for code, operation in OPERATIONS.items()}


def to_acl(binding: AclBinding) -> AclInfo:
    """Convert a Kafka binding to a FlyQ ACL. Raises `InvalidRequest` or `InvalidName`."""
    kind, name = _KINDS.get(binding.resource_type), binding.resource_name
    if kind is None:
        raise InvalidRequest("the resource must be a topic, a group, a transactional id or the cluster")
    if binding.host != "*":
        raise InvalidRequest(f"FlyQ cannot limit an ACL to a host; the host must be *, not {binding.host[:100]!r}")
    if binding.resource_pattern_type not in (_LITERAL, _PREFIXED):
        raise InvalidRequest("the pattern type must be LITERAL or PREFIXED")
    if binding.permission_type not in (_DENY, _ALLOW):
        raise InvalidRequest("the permission type must be ALLOW or DENY")
    if binding.operation not in OPERATIONS:
        raise InvalidRequest(f"ACL operation {binding.operation} is not supported")
    if not 0 < len(name) <= MAX_ACL_PATTERN:
        raise InvalidRequest(f"a resource name must have 1 to {MAX_ACL_PATTERN} characters")
    prefix = binding.resource_pattern_type == _PREFIXED
    if kind is ResourceKind.CLUSTER:
        if name != _CLUSTER:
            raise InvalidRequest(f"the name of the cluster resource must be {_CLUSTER}")
        name = CLUSTER
    elif kind in _ESCAPED_KINDS and (prefix or name != "*"):
        name = resource_name(name.encode())
    principal = ANONYMOUS if binding.principal == _ANONYMOUS else binding.principal
    check_principal(principal, allow_wildcard=True)
    check_pattern(kind, name, prefix)
    check_acl_operation(OPERATIONS[binding.operation], kind)
    return AclInfo(principal, OPERATIONS[binding.operation], kind, name, prefix, binding.permission_type == _ALLOW)


def to_binding(acl: AclInfo) -> AclBinding | None:
    """Convert a FlyQ ACL to a Kafka binding. Return None if the resource kind is `USER` or `ALL`."""
    if acl.resource_kind not in _KIND_CODES:
        return None
    name = _CLUSTER if acl.resource_kind is ResourceKind.CLUSTER else acl.pattern
    if acl.resource_kind in _ESCAPED_KINDS:
        # Undo the `\xNN` escaping of `resource_name`.
        name = name.encode().decode("unicode_escape").encode("latin-1").decode(errors="backslashreplace")
    return AclBinding(
        _KIND_CODES[acl.resource_kind],
        name,
        _PREFIXED if acl.prefix else _LITERAL,
        _ANONYMOUS if acl.principal == ANONYMOUS else acl.principal,
        "*",
        _OPERATION_CODES[acl.operation],
        _ALLOW if acl.allow else _DENY,
    )


class BindingIndex:
    """Finds the bindings that match a filter, without scanning all bindings for every filter.

    There is one table for each combination of fields that filters specify, built when it is first needed.
    """

    def __init__(self, bindings: Sequence[AclBinding]) -> None:
        self._rows = [astuple(binding) for binding in bindings]
        self._prefix_lengths = {
            len(candidate.resource_name) for candidate in bindings if candidate.resource_pattern_type == _PREFIXED
        }
        self._tables: dict[tuple[bool, ...], dict[tuple[object, ...], list[int]]] = {}

    def find(self, wanted: AclFilter) -> list[int]:
        """Return the positions of the matching bindings, in order."""
        name, pattern_type = wanted.resource_name_filter, wanted.pattern_type_filter
        patterns = {(name, None if pattern_type in (_ANY, _MATCH) else pattern_type)}
        if pattern_type == _MATCH and name is not None:
            patterns = {(name, _LITERAL), ("*", _LITERAL), *((name[:n], _PREFIXED) for n in self._prefix_lengths)}
        kind, operation, permission = (
            None if code == _ANY else code
            for code in (wanted.resource_type_filter, wanted.operation, wanted.permission_type)
        )
        rest = wanted.principal_filter, wanted.host_filter, operation, permission
        return sorted(index for pattern in patterns for index in self._lookup((kind, *pattern, *rest)))

    def _lookup(self, fields: tuple[object, ...]) -> Sequence[int]:
        """Return the matching positions. `fields` are ordered as in `AclBinding`. None matches any value."""
        specified = tuple(field is not None for field in fields)
        if specified not in self._tables:
            table = self._tables[specified] = {}
            for index, row in enumerate(self._rows):
                table.setdefault(tuple(compress(row, specified)), []).append(index)
        return self._tables[specified].get(tuple(compress(fields, specified)), ())
