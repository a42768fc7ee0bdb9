"""ACL evaluation: access is denied by default, and a deny entry overrides any allow entry."""

from __future__ import annotations

import pytest

from flyq.model.errors import InvalidName
from flyq.model.security import (
    ANONYMOUS,
    CLUSTER,
    NO_SECURITY,
    Acl,
    Operation,
    ResourceKind,
    SecurityView,
    check_principal,
    resource_name,
)
from flyq.security.authz import authorizer as authorizer_module
from flyq.security.authz.authorizer import Authorizer, allows_on_any_resource, allows_on_every_resource, decide

TOPIC, GROUP = ResourceKind.TOPIC, ResourceKind.GROUP
READ, WRITE, DESCRIBE = Operation.READ, Operation.WRITE, Operation.DESCRIBE
ANN, BOB = "User:ann", "User:bob"


def view(*acls: Acl, index: int = 1) -> SecurityView:
    return SecurityView(enabled=True, acls=tuple(sorted(acls)), index=index)


def allowed(found: SecurityView, principal: str, operation: Operation, name: str, kind: ResourceKind = TOPIC) -> bool:
    decision = decide(found, principal, operation, kind, name)
    assert Authorizer(lambda: found).allows(principal, operation, kind, name) is decision.allowed
    return decision.allowed


def test_default_deny_once_security_is_on() -> None:
    for kind in ResourceKind:
        for operation in Operation:
            for principal in (ANN, ANONYMOUS, ""):
                assert not allowed(view(), principal, operation, CLUSTER, kind)
                assert allowed(NO_SECURITY, principal, operation, CLUSTER, kind)


def test_an_acl_covers_one_principal_operation_and_resource() -> None:
    found = view(Acl(ANN, READ, TOPIC, "orders"))
    assert allowed(found, ANN, READ, "orders")
    assert not allowed(found, BOB, READ, "orders")
    assert not allowed(found, ANN, WRITE, "orders")
    assert not allowed(found, ANN, READ, "orders2")
    assert not allowed(found, ANN, READ, "orders", GROUP)


def test_patterns() -> None:
    found = view(Acl(ANN, READ, TOPIC, "shop.", prefix=True), Acl(BOB, READ, TOPIC, "*"))
    assert allowed(found, ANN, READ, "shop.orders")
    assert not allowed(found, ANN, READ, "shop")
    assert allowed(found, BOB, READ, "anything")


def test_deny_overrides_every_allow() -> None:
    found = view(
        Acl(ANN, Operation.ALL, TOPIC, "*"),
        Acl(ANN, WRITE, TOPIC, "audit"),
        Acl(ANN, WRITE, TOPIC, "audit", allow=False),
        Acl("User:*", Operation.ALL, TOPIC, "secret.", prefix=True, allow=False),
    )
    assert allowed(found, ANN, WRITE, "orders")
    assert not allowed(found, ANN, WRITE, "audit")
    assert allowed(found, ANN, READ, "audit")
    assert not allowed(found, ANN, DESCRIBE, "secret.plans")
    assert decide(found, ANN, WRITE, TOPIC, "audit").reason == "matched ACL: deny User:ann write on topic audit"


def test_the_user_wildcard_excludes_anonymous() -> None:
    found = view(Acl("User:*", READ, TOPIC, "news"), Acl(ANONYMOUS, DESCRIBE, TOPIC, "news"))
    assert allowed(found, ANN, READ, "news")
    assert not allowed(found, ANONYMOUS, READ, "news")
    assert allowed(found, ANONYMOUS, DESCRIBE, "news")


def test_any_operation_implies_describe() -> None:
    for operation in (READ, WRITE, Operation.DELETE, Operation.ALTER):
        assert allowed(view(Acl(ANN, operation, TOPIC, "t")), ANN, DESCRIBE, "t")
    assert not allowed(view(Acl(ANN, Operation.CREATE, TOPIC, "t")), ANN, DESCRIBE, "t")
    assert allowed(view(Acl(ANN, Operation.ALTER_CONFIGS, TOPIC, "t")), ANN, Operation.DESCRIBE_CONFIGS, "t")
    assert allowed(view(Acl(ANN, READ, TOPIC, "t"), Acl(ANN, DESCRIBE, TOPIC, "t", allow=False)), ANN, READ, "t")


def test_permission_on_any_resource() -> None:
    one = view(
        Acl(ANN, WRITE, TOPIC, "orders"), Acl(BOB, Operation.ALL, TOPIC, "*"), Acl(BOB, WRITE, TOPIC, "x", False, False)
    )
    assert allows_on_any_resource(one, ANN, WRITE, TOPIC)
    assert allows_on_any_resource(one, BOB, WRITE, TOPIC)
    assert not allows_on_any_resource(one, ANN, READ, TOPIC)
    assert not allows_on_any_resource(one, ANONYMOUS, WRITE, TOPIC)
    assert allows_on_any_resource(NO_SECURITY, ANONYMOUS, WRITE, TOPIC)
    none = view(Acl(ANN, WRITE, TOPIC, "orders"), Acl(ANN, Operation.ALL, TOPIC, "*", allow=False))
    assert not allows_on_any_resource(none, ANN, WRITE, TOPIC)


@pytest.mark.parametrize(
    ("acls", "expected"),
    [
        ([Acl(ANN, READ, TOPIC, "*")], True),
        ([Acl("User:*", DESCRIBE, ResourceKind.ALL, "*")], True),
        ([Acl(ANN, READ, TOPIC, "*"), Acl(ANN, READ, TOPIC, "payroll", allow=False)], True),
        ([Acl(ANN, READ, TOPIC, "*"), Acl("User:*", Operation.ALL, TOPIC, "payroll", allow=False)], False),
        ([Acl(ANN, READ, TOPIC, "shop.", prefix=True), Acl(ANN, READ, GROUP, "*")], False),
    ],
)
def test_permission_on_every_resource(acls: list[Acl], expected: bool) -> None:
    assert allows_on_every_resource(view(*acls), ANN, DESCRIBE, TOPIC) is expected


def test_a_changed_acl_takes_effect_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    present = view(Acl(ANN, READ, TOPIC, "orders"))
    authorizer = Authorizer(lambda: present)
    assert authorizer.allows(ANN, READ, TOPIC, "orders")
    with monkeypatch.context() as patch:
        patch.setattr(authorizer_module, "decide", lambda *_: pytest.fail("a known answer is not worked out again"))
        assert authorizer.allows(ANN, READ, TOPIC, "orders")
    present = view(index=2)
    assert not authorizer.allows(ANN, READ, TOPIC, "orders")


def test_the_decision_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizer_module, "MAX_CACHED_DECISIONS", 10)
    present = view(Acl(ANN, READ, TOPIC, "orders"))
    authorizer = Authorizer(lambda: present)
    for number in range(25):
        assert not authorizer.allows(ANN, READ, TOPIC, f"guess{number}")
    assert len(authorizer._cache) <= 10
    assert authorizer.allows(ANN, READ, TOPIC, "orders")


def test_principals() -> None:
    for good in (ANN, ANONYMOUS, "User:billing-service@shop.example"):
        assert check_principal(good) == good
    for bad in ("ann", "User:", "User:a b", "User:ä", "User:*", "User:" + "a" * 129, "User:a\n", "Group:x"):
        with pytest.raises(InvalidName):
            check_principal(bad)
    assert check_principal("User:*", allow_wildcard=True) == "User:*"


def test_groups_are_named_in_ascii_and_no_two_alike() -> None:
    assert resource_name(b"billing") == "billing"
    assert resource_name(b"a b\\\xff\n") == "a\\x20b\\x5c\\xff\\x0a"
    assert resource_name(b"\\xff") != resource_name(b"\xff")
    assert resource_name(b"*") == "\\x2a"  # a group of this name is not all groups
