"""Translates ACLs to and from Kafka's bindings, and matches Kafka's filters. No I/O."""

from __future__ import annotations

from flyq.kafka.session import OPERATIONS
from flyq.kafka.tables.acls import AclBinding, AclFilter
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_ACL_PATTERN
from flyq.model.messages.security import AclInfo
from flyq.model.security import ANONYMOUS, CLUSTER, ResourceKind, resource_name

_ANY = 1
_MATCH, _LITERAL, _PREFIXED = 2, 3, 4
_DENY, _ALLOW = 2, 3
_ANONYMOUS, _CLUSTER = "User:ANONYMOUS", "kafka-cluster"
_KINDS = {2: ResourceKind.TOPIC, 3: ResourceKind.GROUP, 4: ResourceKind.CLUSTER, 5: ResourceKind.TRANSACTIONAL_ID}
_ESCAPED = (ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID)
_KIND_CODES = {kind: code for code, kind in _KINDS.items()}
_OPERATION_CODES = {operation: code for code, operation in OPERATIONS.items()}


def to_acl(binding: AclBinding) -> AclInfo:
    """Raises `InvalidRequest`. The service checks the names."""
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
    elif kind in _ESCAPED and (prefix or name != "*"):
        name = resource_name(name.encode())
    principal = ANONYMOUS if binding.principal == _ANONYMOUS else binding.principal
    return AclInfo(principal, OPERATIONS[binding.operation], kind, name, prefix, binding.permission_type == _ALLOW)


def to_binding(acl: AclInfo) -> AclBinding | None:
    """None for ACLs on users and on everything, which Kafka cannot express."""
    if acl.resource_kind not in _KIND_CODES:
        return None
    name = _CLUSTER if acl.resource_kind is ResourceKind.CLUSTER else acl.pattern
    if acl.resource_kind in _ESCAPED:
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


def matches(wanted: AclFilter, binding: AclBinding) -> bool:
    if not (
        wanted.principal_filter in (None, binding.principal)
        and wanted.resource_type_filter in (_ANY, binding.resource_type)
        and wanted.pattern_type_filter in (_ANY, _MATCH, binding.resource_pattern_type)
        and wanted.host_filter in (None, binding.host)
        and wanted.operation in (_ANY, binding.operation)
        and wanted.permission_type in (_ANY, binding.permission_type)
    ):
        return False
    name = wanted.resource_name_filter
    if name is None or wanted.pattern_type_filter != _MATCH:
        return name in (None, binding.resource_name)
    if binding.resource_pattern_type == _PREFIXED:
        return name.startswith(binding.resource_name)
    return binding.resource_name in ("*", name)
