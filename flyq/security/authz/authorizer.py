"""Decides whether ACLs allow a principal an operation on a resource. No I/O.

Invariants: whatever no ACL allows is denied; a deny overrides every allow; with access control disabled, everything is
allowed. A superuser is simply a principal with an ACL that allows everything.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from flyq.model.errors import InvalidRequest
from flyq.model.security import ANONYMOUS, CLUSTER, Acl, Operation, ResourceKind, SecurityView
from flyq.security.authz.permissions import ACL_OPERATIONS, KAFKA_ACL_OPERATIONS

MAX_REMEMBERED = 50_000
"""Answers that are kept; names come from requests, so their number has a bound. Some 150 bytes each."""

_SEEING = (Operation.DESCRIBE,)
_IMPLIED: Mapping[Operation, tuple[Operation, ...]] = MappingProxyType(
    {
        Operation.READ: _SEEING,
        Operation.WRITE: _SEEING,
        Operation.DELETE: _SEEING,
        Operation.ALTER: _SEEING,
        Operation.ALTER_CONFIGS: (Operation.DESCRIBE_CONFIGS,),
    }
)
"""Who may do the first may do the others. Denials imply nothing: who may not write may still read."""


class Decision(NamedTuple):
    """`rule` is None when none fits, or none was asked."""

    allowed: bool
    rule: Acl | None
    reason: str


def decide(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind, name: str) -> Decision:
    """See the module."""
    if not view.enabled:
        return Decision(True, None, "access control is disabled: every operation is allowed")
    allowing: Acl | None = None
    for rule in view.rules(principal, kind):
        if not _fits(rule, name):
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


def may_somewhere(view: SecurityView, principal: str, operation: Operation, kind: ResourceKind) -> bool:
    """Is there a resource of this kind that a rule would let the principal do this with? A rule that denies counts only
    when it is about all of them."""
    if not view.enabled:
        return True
    rules = view.rules(principal, kind)
    if any(not r.allow and r.operation in (operation, Operation.ALL) and _is_about_all(r) for r in rules):
        return False
    writes = (operation, kind) == (Operation.WRITE, ResourceKind.TOPIC)
    if writes and _cluster_wide(view, principal, Operation.IDEMPOTENT_WRITE):
        return True
    return any(r.allow and covers(r.operation, operation) for r in rules)


def _cluster_wide(view: SecurityView, principal: str, operation: Operation) -> Acl | None:
    """Return the cluster ACL that Kafka accepts in place of a topic ACL. `all` on the cluster does not count."""
    if not decide(view, principal, operation, ResourceKind.CLUSTER, CLUSTER).allowed:
        return None
    return next((rule for rule in view.rules(principal, ResourceKind.CLUSTER) if rule.operation is operation), None)


class Authorizer:
    """The same for the present view, remembering its answers until the view is another: a request costs one look into a
    dictionary."""

    def __init__(self, view: Callable[[], SecurityView]) -> None:
        self._view = view
        self._known: dict[tuple[str, Operation, ResourceKind, str], bool] = {}
        self._of: SecurityView | None = None

    @property
    def view(self) -> SecurityView:
        """What is judged by."""
        return self._view()

    def allows(self, principal: str, operation: Operation, kind: ResourceKind, name: str) -> bool:
        """May it?"""
        view = self._view()
        if not view.enabled:
            return True
        if view is not self._of:
            self._known, self._of = {}, view
        key = (principal, operation, kind, name)
        found = self._known.get(key)
        if found is None:
            if len(self._known) >= MAX_REMEMBERED:
                self._known.clear()
            found = self._known[key] = decide(view, principal, operation, kind, name).allowed
        return found

    def somewhere(self, principal: str, operation: Operation, kind: ResourceKind) -> bool:
        """See `may_somewhere`."""
        return may_somewhere(self._view(), principal, operation, kind)

    def knows_anonymous(self) -> bool:
        """Is anything allowed to who has shown no name?"""
        return any(rule.allow for kind in ResourceKind for rule in self._view().rules(ANONYMOUS, kind))


def covers(allowed: Operation, wanted: Operation) -> bool:
    """Does the right to the one include the other?"""
    return allowed in (wanted, Operation.ALL) or wanted in _IMPLIED.get(allowed, ())


def _fits(rule: Acl, name: str) -> bool:
    if rule.prefix:
        return name.startswith(rule.pattern)
    return rule.pattern in ("*", name)


def _is_about_all(rule: Acl) -> bool:
    return rule.pattern == "*" and not rule.prefix


def check_acl_operation(operation: Operation, kind: ResourceKind) -> None:
    """Raise `InvalidRequest` unless a new ACL may combine this operation and kind of resource."""
    valid = {*ACL_OPERATIONS.get(kind, ()), *KAFKA_ACL_OPERATIONS.get(kind, ())}
    if operation not in valid:
        raise InvalidRequest(f"{operation} does not apply to {kind}; valid operations: {', '.join(sorted(valid))}")
