"""Who counts as an administrator of users or ACLs."""

from __future__ import annotations

import pytest

from flyq.model.security import Acl, Operation, ResourceKind, SecurityView, User
from flyq.security.authz.administrators import Administrators


def view(acls: str) -> SecurityView:
    entries = []
    for verb, user, operation, kind, pattern in map(str.split, acls.split(",")):
        name = pattern.removesuffix("*") or "*"
        entries.append(
            Acl(f"User:{user}", Operation(operation), ResourceKind(kind), name, name != pattern, verb == "allow")
        )
    return SecurityView(users={name: User(name) for name in ("ann", "x.bob")}, acls=tuple(sorted(entries)))


@pytest.mark.parametrize(
    ("acls", "names"),
    [
        ("allow ann alter cluster cluster", ["ann"]),
        ("allow ann all cluster *", ["ann"]),
        ("allow ann alter all *", ["ann"]),
        ("allow ann create user job*", ["ann"]),
        ("allow ann delete user x.bob", ["ann"]),
        ("allow ann alter user ann*", ["ann"]),
        ("allow * alter user ann", ["x.bob"]),
        ("allow ann describe all *, allow ann all topic *, allow ann create cluster *, allow gone all user *", []),
        ("allow * alter cluster *, deny ann all cluster cluster", ["x.bob"]),
        ("allow ann alter user job*, deny * alter user j*", []),
        ("allow ann alter user job*, deny ann alter user job", ["ann"]),
        ("allow ann alter user *, deny ann alter user j*", ["ann"]),
        ("allow ann all all *", []),
        ("allow ann all all *, deny ann alter cluster *", ["ann"]),
    ],
)
def test_administrators_other_than_superusers(acls: str, names: list[str]) -> None:
    assert Administrators(view(acls)).except_superusers() == names
