"""Decide whether the ACLs allow a principal to perform an operation on a resource. No I/O.

Invariants: an operation that no ACL allows is denied; a deny overrides every allow; with access control disabled,
everything is allowed. A superuser is simply a principal with an ACL that allows everything.

A decision reads only the ACLs that match its principal and resource, which `SecurityView` finds in an index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from flyq.model.errors import InvalidRequest
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind, SecurityView
from flyq.security.authz.permissions import ACL_OPERATIONS, KAFKA_ACL_OPERATIONS

MAX_CACHED_DECISIONS = 50_000
"""A cached decision takes about 150 bytes. The cache needs a limit because clients choose the resource names."""

_DESCRIBE = (Operation.DESCRIBE,)
_IMPLIED: Mapping[Operation, tuple[Operation, ...]] = MappingProxyType(
    {
        Operation.READ: _DESCRIBE,
        Operation.WRITE: _DESCRIBE,
        Operation.DELETE: _DESCRIBE,
        Operation.ALTER: _DESCRIBE,
        Operation.ALTER_CONFIGS: (Operation.DESCRIBE_CONFIGS,),
    }
)
"""The operations that an allow ACL implies. A deny ACL implies nothing: denying WRITE does not deny DESCRIBE."""


class Decision(NamedTuple):
    """An authorization result. `rule` is the deciding ACL, or None if none matched or access control is disabled."""

    allowed: bool
    rule: Acl | None
    reason: str


def decide(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind, name: str) -> Decision:
    """Decide whether the principal may perform the operation on the named resource."""
    if not view.enabled:
        return Decision(True, None, "access control is disabled: every operation is allowed")
    rule = _deciding_rule(view, principal, operation, kind, view.matching_rules(principal, kind, name))
    if rule is None:
        return Decision(False, None, f"no ACL allows {principal} {operation} on {kind} {name}")
    return Decision(rule.allow, rule, f"matched ACL: {rule}")


def allowed_operations(
    view: SecurityView, principal: str, operations: Iterable[Operation], kind: ResourceKind, name: str
) -> list[Operation]:
    """Return those of `operations` that `decide` allows. The resource's ACLs are looked up only once."""
    if not view.enabled:
        return list(operations)
    rules = view.matching_rules(principal, kind, name)
    return [
        operation
        for operation in operations
        if (rule := _deciding_rule(view, principal, operation, kind, rules)) is not None and rule.allow
    ]


def _deciding_rule(
    view: SecurityView, principal: str, operation: Operation, kind: ResourceKind, matching: list[Acl]
) -> Acl | None:
    """Return the first of the matching ACLs that denies the operation, or else the first that allows it."""
    allowing: Acl | None = None
    for rule in matching:
        if rule.allow:
            if allowing is None and covers(rule.operation, operation):
                allowing = rule
        elif denies(rule, operation):
            return rule
    if allowing is None and operation is Operation.CREATE and kind is ResourceKind.TOPIC:
        return _cluster_wide(view, principal, Operation.CREATE)
    return allowing


def allows_on_any_resource(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind) -> bool:
    """Return whether the ACLs allow the operation on at least one resource of this kind.

    A deny ACL counts only if its pattern is `*`.
    """
    if not view.enabled:
        return True
    if any(denies(rule, operation) for rule in view.matching_rules(principal, kind, None)):
        return False
    writes = (operation, kind) == (Operation.WRITE, ResourceKind.TOPIC)
    if writes and _cluster_wide(view, principal, Operation.IDEMPOTENT_WRITE):
        return True
    return any(covers(allowed, operation) for allowed in view.operations_of_allow_rules(principal, kind))


def allows_on_every_resource(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind) -> bool:
    """Return whether the ACLs allow the operation on every possible resource of this kind."""
    if not view.enabled:
        return True
    if view.operations_of_deny_rules(principal, kind) & {operation, Operation.ALL}:
        return False
    return any(rule.allow and covers(rule.operation, operation) for rule in view.matching_rules(principal, kind, None))


def _cluster_wide(view: SecurityView, principal: str, operation: Operation) -> Acl | None:
    """Return the cluster ACL that allows `operation`, if any. Kafka accepts such an ACL in place of a topic ACL.

    The ACL must name that exact operation; `all` on the cluster does not count.
    """
    rules = view.matching_rules(principal, ResourceKind.CLUSTER, CLUSTER)
    if any(denies(rule, operation) for rule in rules):
        return None
    return next((rule for rule in rules if rule.operation is operation), None)


def is_superuser(view: SecurityView, principal: str) -> bool:
    """Return whether an ACL allows the principal everything, and none denies it permission to change ACLs.

    It does not matter whether access control is enabled.
    """
    rules = view.matching_rules(principal, ResourceKind.CLUSTER, CLUSTER)
    if any(denies(rule, Operation.ALTER) for rule in rules):
        return False
    return any(rule.operation is Operation.ALL and rule.resource_kind is ResourceKind.ALL for rule in rules)


class Authorizer:
    """Authorizes against the current `SecurityView`, and caches the decisions until the view changes."""

    def __init__(self, view: Callable[[], SecurityView]) -> None:
        self._view = view
        self._cache: dict[tuple[str, Operation, ResourceKind, str], bool] = {}
        self._cached_view: SecurityView | None = None

    @property
    def view(self) -> SecurityView:
        """The current security metadata."""
        return self._view()

    def allows(self, principal: str, operation: Operation, kind: ResourceKind, name: str) -> bool:
        """Return whether the operation is allowed; see `decide`."""
        view = self._view()
        if not view.enabled:
            return True
        if view is not self._cached_view:
            self._cache, self._cached_view = {}, view
        key = (principal, operation, kind, name)
        found = self._cache.get(key)
        if found is None:
            if len(self._cache) >= MAX_CACHED_DECISIONS:
                self._cache.clear()
            found = self._cache[key] = decide(view, principal, operation, kind, name).allowed
        return found

    def on_any_resource(self, principal: str, operation: Operation, kind: ResourceKind) -> bool:
        """See `allows_on_any_resource`."""
        return allows_on_any_resource(self._view(), principal, operation, kind)


def covers(allowed: Operation, requested: Operation) -> bool:
    """Return whether permission for `allowed` includes `requested`."""
    return allowed in (requested, Operation.ALL) or requested in _IMPLIED.get(allowed, ())


def denies(rule: Acl, operation: Operation) -> bool:
    """Return whether the ACL denies the operation on the resources that it matches."""
    return not rule.allow and rule.operation in (operation, Operation.ALL)


def operations_of(kind: ResourceKind) -> list[Operation]:
    """Return the operations that a request can require on this kind of resource."""
    return sorted({*ACL_OPERATIONS.get(kind, ()), *KAFKA_ACL_OPERATIONS.get(kind, ())} - {Operation.ALL})


def check_acl_operation(operation: Operation, kind: ResourceKind) -> None:
    """Raise `InvalidRequest` unless a new ACL may combine this operation and kind of resource."""
    valid = {*ACL_OPERATIONS.get(kind, ()), *KAFKA_ACL_OPERATIONS.get(kind, ())}
    if operation not in valid:
        raise InvalidRequest(f"{operation} does not apply to {kind}; valid operations: {', '.join(sorted(valid))}")
