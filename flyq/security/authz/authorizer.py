"""Decide whether the ACLs allow a principal to perform an operation on a resource. No I/O.

Invariants: an operation that no ACL allows is denied; a deny overrides every allow; with access control disabled,
everything is allowed. A superuser is simply a principal with an ACL that allows everything.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from flyq.model.errors import InvalidRequest
from flyq.model.security import ANONYMOUS, CLUSTER, Acl, Operation, ResourceKind, SecurityView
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
    allowing: Acl | None = None
    for rule in view.rules(principal, kind):
        if not _matches(rule, name):
            continue
        if not rule.allow:
            if rule.operation in (operation, Operation.ALL):
                return Decision(False, rule, f"matched ACL: {rule}")
        elif allowing is None and covers(rule.operation, operation):
            allowing = rule
    if allowing is None and (operation, kind) == (Operation.CREATE, ResourceKind.TOPIC):
        allowing = _cluster_wide(view, principal, Operation.CREATE)
    if allowing is not None:
        return Decision(True, allowing, f"matched ACL: {allowing}")
    return Decision(False, None, f"no ACL allows {principal} {operation} on {kind} {name}")


def allows_on_any_resource(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind) -> bool:
    """Return whether the ACLs allow the operation on at least one resource of this kind.

    A deny ACL counts only if its pattern is `*`.
    """
    if not view.enabled:
        return True
    rules = view.rules(principal, kind)
    if any(not r.allow and r.operation in (operation, Operation.ALL) and _is_wildcard(r) for r in rules):
        return False
    writes = (operation, kind) == (Operation.WRITE, ResourceKind.TOPIC)
    if writes and _cluster_wide(view, principal, Operation.IDEMPOTENT_WRITE):
        return True
    return any(r.allow and covers(r.operation, operation) for r in rules)


def _cluster_wide(view: SecurityView, principal: str, operation: Operation) -> Acl | None:
    """Return the cluster ACL that allows `operation`, if any. Kafka accepts such an ACL in place of a topic ACL.

    The ACL must name that exact operation; `all` on the cluster does not count.
    """
    if not decide(view, principal, operation, ResourceKind.CLUSTER, CLUSTER).allowed:
        return None
    return next((rule for rule in view.rules(principal, ResourceKind.CLUSTER) if rule.operation is operation), None)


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

    def allows_anonymous(self) -> bool:
        """Return whether any ACL allows something to unauthenticated clients."""
        return any(rule.allow for kind in ResourceKind for rule in self._view().rules(ANONYMOUS, kind))


def covers(allowed: Operation, requested: Operation) -> bool:
    """Return whether permission for `allowed` includes `requested`."""
    return allowed in (requested, Operation.ALL) or requested in _IMPLIED.get(allowed, ())


def _matches(rule: Acl, name: str) -> bool:
    if rule.prefix:
        return name.startswith(rule.pattern)
    return rule.pattern in ("*", name)


def _is_wildcard(rule: Acl) -> bool:
    return rule.pattern == "*" and not rule.prefix


def check_acl_operation(operation: Operation, kind: ResourceKind) -> None:
    """Raise `InvalidRequest` unless a new ACL may combine this operation and kind of resource."""
    valid = {*ACL_OPERATIONS.get(kind, ()), *KAFKA_ACL_OPERATIONS.get(kind, ())}
    if operation not in valid:
        raise InvalidRequest(f"{operation} does not apply to {kind}; valid operations: {', '.join(sorted(valid))}")
