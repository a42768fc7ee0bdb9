"""Commands for users, tokens, ACLs and quotas. No command can lock the administrators out."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.commands.commands import BrokerEndpoint, Command, RegisterBroker, SetFeatureLevel, encode_command
from flyq.metadata.commands.reply import Reply
from flyq.metadata.commands.security_commands import (
    AclEntry,
    AlterAcls,
    AlterQuota,
    AlterToken,
    AlterUser,
    CreateToken,
    CreateUser,
    DeleteToken,
    DeleteUser,
    Scram,
    SwitchSecurity,
)
from flyq.metadata.controller.security import EXPIRED_TOKEN_RETENTION_MS
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import (
    FlyqError,
    InvalidName,
    InvalidRequest,
    MetadataConflict,
    UnknownToken,
    UnknownUser,
    UserExists,
)
from flyq.model.security import NO_SECURITY, Operation, ResourceKind, SecurityView
from flyq.security.authz.authorizer import decide

SECRET = bytes(range(32))
SCRAM = Scram(bytes(16), 4096, bytes(32), bytes(32))
OTHER = Scram(bytes(16), 4096, bytes(32), SECRET)
SUPER = AclEntry("User:admin", Operation.ALL, ResourceKind.ALL, "*")
READ_ORDERS = AclEntry("User:ann", Operation.READ, ResourceKind.TOPIC, "orders")


class Metadata:
    """A machine that counts its commands."""

    def __init__(self, level: int = 2) -> None:
        self.machine = MetadataMachine("c")
        self.index = 0
        self.apply_command(RegisterBroker(0, 1, bytes(16), {"client": BrokerEndpoint("h", 1)}, level=2))
        if level > 1:
            self.apply_command(SetFeatureLevel(level))

    def apply_command(self, command: Command) -> Reply:
        self.index += 1
        return self.machine.apply(self.index, encode_command(command)).reply

    def do(self, *commands: Command) -> None:
        for command in commands:
            self.apply_command(command).unwrap()

    def refused(self, command: Command, error: type[FlyqError]) -> str:
        before = self.machine.image
        with pytest.raises(error) as refused:
            self.apply_command(command).unwrap()
        assert self.machine.image is before
        return refused.value.message

    @property
    def view(self) -> SecurityView:
        return self.machine.image.security


def guarded() -> Metadata:
    metadata = Metadata()
    metadata.do(SwitchSecurity(True, SECRET, 5, "admin", SCRAM, first=True))
    return metadata


def test_a_cluster_starts_without_security() -> None:
    assert Metadata().view is NO_SECURITY


def test_an_older_broker_may_have_to_follow() -> None:
    assert "feature level 2" in Metadata(level=1).refused(CreateUser("ann", 1), InvalidRequest)


def test_the_first_command_grants_everything_to_one_user_only() -> None:
    view = guarded().view
    assert view.enabled
    assert view.secret == SECRET
    for kind in ResourceKind:
        assert decide(view, "User:admin", Operation.DELETE, kind, "x").allowed
        assert not decide(view, "User:ann", Operation.DESCRIBE, kind, "x").allowed


def test_concurrent_bootstrap_commands_apply_once() -> None:
    metadata = guarded()
    before = metadata.view
    again = SwitchSecurity(True, bytes(32), 6, "admin", OTHER, first=True)
    metadata.refused(again, MetadataConflict)
    assert metadata.view is before


def test_security_on_and_off() -> None:
    metadata = Metadata()
    metadata.do(CreateUser("ann", 1, SCRAM))
    assert "the last super user" in metadata.refused(SwitchSecurity(True, SECRET, 2), InvalidRequest)
    metadata.do(AlterAcls([SUPER]))
    metadata.refused(SwitchSecurity(True, SECRET, 3), InvalidRequest)  # there is no such user
    metadata.do(CreateUser("admin", 1, SCRAM), SwitchSecurity(True, SECRET, 3))
    metadata.do(SwitchSecurity(False, bytes(32), 4))
    assert not metadata.view.enabled
    assert metadata.view.secret == SECRET  # the salts of unknown users stay what they were
    assert "ann" in metadata.view.users


def test_a_lockout_is_refused() -> None:
    metadata = guarded()
    metadata.refused(DeleteUser("admin"), InvalidRequest)
    metadata.refused(AlterAcls(remove=[SUPER]), InvalidRequest)
    metadata.do(CreateUser("ann", 1), AlterAcls([msgspec.structs.replace(SUPER, principal="User:ann")], [SUPER]))
    metadata.do(DeleteUser("admin"))


def test_a_lockout_by_a_deny_acl_is_refused() -> None:
    """The super user's rule is still there, and worth nothing."""
    metadata = guarded()
    for principal in ("User:admin", "User:*"):
        for rule in ((Operation.ALTER, ResourceKind.CLUSTER), (Operation.ALL, ResourceKind.ALL)):
            metadata.refused(AlterAcls([AclEntry(principal, *rule, "*", allow=False)]), InvalidRequest)
    metadata.do(AlterAcls([AclEntry("User:*", Operation.WRITE, ResourceKind.TOPIC, "audit", allow=False)]))


@pytest.mark.parametrize("name", ["amdin", "*"])
def test_an_acl_for_a_missing_user_grants_no_access(name: str) -> None:
    """A name that was mistyped must not be all that is left when the old administrator goes."""
    metadata = guarded()
    metadata.do(AlterAcls([msgspec.structs.replace(SUPER, principal=f"User:{name}")]))
    metadata.refused(DeleteUser("admin"), InvalidRequest)
    if name != "*":
        metadata.refused(AlterAcls(remove=[SUPER]), InvalidRequest)
    metadata.do(CreateUser("amdin", 1), DeleteUser("admin"))


def test_users() -> None:
    metadata = guarded()
    metadata.do(CreateUser("ann", 7, SCRAM))
    made = metadata.view.users["ann"]
    assert (made.created_ms, made.changed_index) == (7, metadata.index)
    metadata.refused(CreateUser("ann", 8), UserExists)
    metadata.refused(CreateUser("an n", 8), InvalidName)
    metadata.refused(AlterUser("bob", None), UnknownUser)
    metadata.refused(DeleteUser("bob"), UnknownUser)
    metadata.do(AlterUser("ann", OTHER))
    changed = metadata.view.users["ann"]
    assert changed.scram is not None
    assert changed.scram.server_key == SECRET
    assert (changed.created_ms, changed.changed_index) == (7, metadata.index)


def test_a_later_user_of_the_same_name_inherits_nothing() -> None:
    metadata = guarded()
    metadata.do(
        CreateUser("ann", 1),
        CreateUser("anna", 1),
        AlterAcls([READ_ORDERS, msgspec.structs.replace(READ_ORDERS, principal="User:anna")]),
        CreateToken("0" * 16, "ann", SECRET, 1),
        CreateToken("1" * 16, "anna", SECRET, 1),
        AlterQuota("User:ann", {"connections": 1}),
        DeleteUser("ann"),
        CreateUser("ann", 2),
    )
    view = metadata.view
    assert not decide(view, "User:ann", Operation.READ, ResourceKind.TOPIC, "orders").allowed
    assert decide(view, "User:anna", Operation.READ, ResourceKind.TOPIC, "orders").allowed
    assert list(view.tokens) == ["1" * 16]
    assert not view.quotas


def test_tokens() -> None:
    metadata = guarded()
    metadata.refused(CreateToken("0" * 16, "ann", SECRET, 1), UnknownUser)
    metadata.do(CreateUser("ann", 1), CreateToken("0" * 16, "ann", SECRET, 5, 100, [Operation.READ], "ci"))
    metadata.refused(CreateToken("0" * 16, "ann", SECRET, 1), MetadataConflict)
    metadata.do(AlterToken("0" * 16, note="builds"))
    token = metadata.view.tokens["0" * 16]
    assert (token.expires_ms, token.scopes, token.note, token.created_ms) == (100, (Operation.READ,), "builds", 5)
    metadata.do(AlterToken("0" * 16, expires_ms=0, scopes=[]))
    assert metadata.view.tokens["0" * 16].scopes == ()
    metadata.refused(AlterToken("1" * 16), UnknownToken)
    metadata.refused(DeleteToken("1" * 16), UnknownToken)
    metadata.do(DeleteToken("0" * 16))
    assert not metadata.view.tokens


def test_tokens_that_expired_long_ago_make_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.metadata.controller.security.MAX_TOKENS", 2)
    metadata = guarded()
    metadata.do(CreateUser("ann", 1))
    metadata.do(CreateToken("0" * 16, "ann", SECRET, 5, 100), CreateToken("1" * 16, "ann", SECRET, 5))
    late = 101 + EXPIRED_TOKEN_RETENTION_MS
    assert "at most 2 tokens" in metadata.refused(CreateToken("2" * 16, "ann", SECRET, late - 1), InvalidRequest)
    metadata.do(CreateToken("2" * 16, "ann", SECRET, late))
    assert list(metadata.view.tokens) == ["1" * 16, "2" * 16]


def test_acls_are_added_and_removed_in_one_step() -> None:
    metadata = guarded()
    deny = msgspec.structs.replace(READ_ORDERS, allow=False)
    assert metadata.apply_command(AlterAcls([READ_ORDERS, READ_ORDERS])).unwrap() == {"added": 1, "removed": 0}
    index = metadata.view.index
    assert metadata.apply_command(AlterAcls([READ_ORDERS], [deny])).unwrap() == {"added": 0, "removed": 0}
    assert metadata.view.index == index
    assert metadata.apply_command(AlterAcls([deny], [READ_ORDERS])).unwrap() == {"added": 1, "removed": 1}
    assert not decide(metadata.view, "User:ann", Operation.READ, ResourceKind.TOPIC, "orders").allowed


@pytest.mark.parametrize(
    "entry",
    [
        AclEntry("ann", Operation.READ, ResourceKind.TOPIC, "orders"),
        AclEntry("User:a b", Operation.READ, ResourceKind.TOPIC, "orders"),
        AclEntry("User:ann", Operation.READ, ResourceKind.TOPIC, "ord*"),
        AclEntry("User:ann", Operation.READ, ResourceKind.TOPIC, "*", prefix=True),
        AclEntry("User:ann", Operation.READ, ResourceKind.TOPIC, "ö"),
        AclEntry("User:ann", Operation.READ, ResourceKind.GROUP, "half\\x5"),
        AclEntry("User:ann", Operation.ALTER, ResourceKind.CLUSTER, "other"),
        AclEntry("User:ann", Operation.ALTER, ResourceKind.CLUSTER, "cluster", prefix=True),
        AclEntry("User:ann", Operation.ALL, ResourceKind.ALL, "orders"),
    ],
)
def test_acls_with_invalid_resource_names_are_refused(entry: AclEntry) -> None:
    guarded().refused(AlterAcls([entry]), InvalidName)


def test_quotas() -> None:
    metadata = guarded()
    limits_now = metadata.apply_command(AlterQuota("User:*", {"connections": 5, "groups": 1})).unwrap()
    assert limits_now == {"limits": {"connections": 5, "groups": 1}}
    assert metadata.apply_command(AlterQuota("User:*", {"connections": 6}, ["groups"])).unwrap() == {
        "limits": {"connections": 6}
    }
    index = metadata.view.index
    metadata.do(AlterQuota("User:*", {"connections": 6}))
    assert metadata.view.index == index
    metadata.do(AlterQuota("User:*", {}, ["connections"]))
    assert not metadata.view.quotas


acl_entries = st.lists(
    st.builds(
        AclEntry,
        st.sampled_from(["User:a", "anonymous"]),
        st.just(Operation.READ),
        st.just(ResourceKind.TOPIC),
        st.sampled_from(["a", "b"]),
        st.just(False),
        st.booleans(),
    ),
    max_size=5,
)


@settings(max_examples=25)
@given(st.lists(st.builds(AlterAcls, acl_entries, acl_entries), min_size=2, max_size=5))
def test_acls_stay_sorted_and_unique(commands: list[AlterAcls]) -> None:
    metadata, expected = guarded(), {msgspec.structs.astuple(SUPER)}
    for command in commands:
        kept = expected - set(map(msgspec.structs.astuple, command.remove))
        after = kept | set(map(msgspec.structs.astuple, command.add))
        counts = {"added": len(after - kept), "removed": len(expected - kept)}
        assert metadata.apply_command(command).unwrap() == counts
        assert list(map(msgspec.structs.astuple, metadata.view.acls)) == sorted(after)
        expected = after


def test_a_changed_view_drops_its_cached_results() -> None:
    """The look-up by principal is kept in the view: it must not travel into its successor."""
    metadata = guarded()
    assert not metadata.view.matching_rules("User:ann", ResourceKind.TOPIC, "orders")
    metadata.do(AlterAcls([READ_ORDERS]))
    assert len(metadata.view.matching_rules("User:ann", ResourceKind.TOPIC, "orders")) == 1


def test_other_commands_leave_the_view_as_it_is() -> None:
    """Caches key on the object."""
    metadata = guarded()
    before = metadata.view
    metadata.do(RegisterBroker(0, 2, bytes(16), {"client": BrokerEndpoint("h", 1)}, level=2))
    assert metadata.view is before


def test_a_snapshot_keeps_everything() -> None:
    metadata = guarded()
    metadata.do(CreateUser("ann", 1, SCRAM), AlterAcls([READ_ORDERS]))
    other = MetadataMachine("c")
    other.restore(metadata.machine.snapshot(), metadata.index)
    assert other.image == metadata.machine.image
    assert decide(other.image.security, "User:ann", Operation.READ, ResourceKind.TOPIC, "orders").allowed


def test_without_security_the_snapshot_is_the_one_that_older_brokers_read() -> None:
    assert Metadata().machine.snapshot()[:2] == bytes([0x80 + 8, 2])
