"""The indexed ACLs give the same decisions as a scan of all ACLs, and a decision reads only those that match."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import MAX_ACLS
from flyq.model.security import ANONYMOUS, CLUSTER, EVERY_USER, Acl, Operation, ResourceKind, SecurityView
from flyq.security.authz.authorizer import allowed_operations, allows_on_any_resource, covers, decide
from tests.support.tracing import traced

ANN = "User:ann"
TOPIC, GROUP = ResourceKind.TOPIC, ResourceKind.GROUP
PRINCIPALS = (ANN, "User:anna", EVERY_USER, ANONYMOUS)
NAMES = ("a", "ab", "abc", "b")
RESOURCES = [(kind, name) for kind in (TOPIC, GROUP) for name in (*NAMES, "abcd", "", "*")]
RESOURCES += [(ResourceKind.CLUSTER, CLUSTER), (ResourceKind.ALL, "*")]
OPERATIONS = [Operation(name) for name in ("all", "read", "write", "describe", "create", "idempotent_write")]

patterns = st.one_of(
    st.tuples(st.sampled_from([TOPIC, TOPIC, GROUP]), st.sampled_from(NAMES), st.booleans()),
    st.tuples(st.sampled_from([TOPIC, ResourceKind.CLUSTER, ResourceKind.ALL]), st.just("*"), st.just(False)),
    st.just((ResourceKind.CLUSTER, CLUSTER, False)),
)
acls = st.builds(
    lambda principal, operation, pattern, allow: Acl(principal, operation, *pattern, allow),
    st.sampled_from(PRINCIPALS),
    st.sampled_from(OPERATIONS),
    patterns,
    st.sampled_from([True, True, True, False]),
)


def view_of(rules: list[Acl]) -> SecurityView:
    return SecurityView(enabled=True, acls=tuple(sorted(set(rules))), index=1)


class Scan:
    """Answers each question about one principal by reading all ACLs."""

    def __init__(self, view: SecurityView, principal: str) -> None:
        self._acls = view.acls
        self._subjects = (principal,) if principal == ANONYMOUS else (principal, EVERY_USER)

    def deciding_rule(self, operation: Operation, kind: ResourceKind, name: str) -> Acl | None:
        matching = [
            acl
            for acl in self._rules(kind)
            if (name.startswith(acl.pattern) if acl.prefix else acl.pattern in ("*", name))
        ]
        deciding = [acl for acl in matching if not acl.allow and acl.operation in (operation, Operation.ALL)]
        deciding += [acl for acl in matching if acl.allow and covers(acl.operation, operation)]
        if not deciding and (operation, kind) == (Operation.CREATE, TOPIC):
            return self._cluster_wide(Operation.CREATE)
        return deciding[0] if deciding else None

    def on_any_resource(self, operation: Operation, kind: ResourceKind) -> bool:
        rules = self._rules(kind)
        if any(not acl.allow and acl.pattern == "*" and acl.operation in (operation, Operation.ALL) for acl in rules):
            return False
        if (operation, kind) == (Operation.WRITE, TOPIC) and self._cluster_wide(Operation.IDEMPOTENT_WRITE):
            return True
        return any(acl.allow and covers(acl.operation, operation) for acl in rules)

    def _cluster_wide(self, operation: Operation) -> Acl | None:
        rule = self.deciding_rule(operation, ResourceKind.CLUSTER, CLUSTER)
        if rule is None or not rule.allow:
            return None
        return next((acl for acl in self._rules(ResourceKind.CLUSTER) if acl.operation is operation), None)

    def _rules(self, kind: ResourceKind) -> list[Acl]:
        return [
            acl
            for wanted in itertools.product(self._subjects, (kind, ResourceKind.ALL))
            for acl in self._acls
            if (acl.principal, acl.resource_kind) == wanted
        ]


@pytest.mark.slow
@settings(max_examples=100)
@given(st.lists(acls, min_size=4, max_size=20))
def test_the_index_agrees_with_a_scan(rules: list[Acl]) -> None:
    view = view_of(rules)
    assert view.allows_anonymous == any(acl.allow and acl.principal == ANONYMOUS for acl in rules)
    for principal in (*PRINCIPALS, "User:an"):
        scan = Scan(view, principal)
        for kind, name in RESOURCES:
            expected = {operation: scan.deciding_rule(operation, kind, name) for operation in OPERATIONS}
            allowed = [operation for operation, rule in expected.items() if rule is not None and rule.allow]
            assert allowed_operations(view, principal, OPERATIONS, kind, name) == allowed
            for operation, rule in expected.items():
                decision = decide(view, principal, operation, kind, name)
                assert (decision.allowed, decision.rule) == (operation in allowed, rule)
        for operation, kind in itertools.product(OPERATIONS, (TOPIC, GROUP)):
            assert allows_on_any_resource(view, principal, operation, kind) == scan.on_any_resource(operation, kind)


def lines_run(function: Callable[[], object]) -> int:
    with traced() as lines:
        function()
    return len(lines)


def test_acls_that_do_not_match_cost_a_decision_nothing() -> None:
    def cost(count: int) -> int:
        shapes = itertools.product((ANN, EVERY_USER), (False, True), (False, True))
        others = [
            Acl(principal, Operation.READ, TOPIC, f"t{number:04}", prefix, allow)
            for principal, prefix, allow in shapes
            for number in range(count // 8)
        ]
        view = view_of([*others, Acl(ANN, Operation.WRITE, TOPIC, "orders")])

        def ask() -> None:
            assert decide(view, ANN, Operation.WRITE, TOPIC, "orders").allowed
            assert allowed_operations(view, ANN, OPERATIONS, TOPIC, "other") == []
            assert allows_on_any_resource(view, ANN, Operation.WRITE, TOPIC)
            assert not allows_on_any_resource(view, ANN, Operation.DELETE, TOPIC)

        ask()  # builds the index
        return lines_run(ask)

    assert cost(MAX_ACLS) == cost(8)


def test_a_new_view_indexes_only_the_principals_in_use() -> None:
    def cost_of_first_decision(users: int) -> int:
        view = view_of([Acl(f"User:u{n}", Operation.READ, TOPIC, f"t{t}") for n in range(users) for t in range(10)])
        return lines_run(lambda: decide(view, "User:u0", Operation.READ, TOPIC, "t0"))

    assert cost_of_first_decision(1_000) == cost_of_first_decision(1)


def test_questions_about_principals_without_acls_take_no_memory() -> None:
    view = view_of([Acl(ANN, Operation.READ, TOPIC, "orders")])
    for principal in (ANN, "User:guess1", "User:guess2"):
        decide(view, principal, Operation.READ, TOPIC, "orders")
    assert view._indexes.keys() == {ANN, EVERY_USER}
