"""The difference between a file and a cluster."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from flyq.apply.diff import Plan, make_plan
from flyq.apply.file import PRUNABLE_SECTIONS, Mistakes, parse_state, state_document
from flyq.apply.managed import Managed
from flyq.apply.totals import check_totals
from flyq.model.errors import UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.messages.security import AclInfo, Change, QuotaInfo, UserChange
from flyq.model.security import Operation, ResourceKind

CLUSTER = ClusterMetadata(
    "c",
    3,
    configs={"retention.ms": "-1"},
    topics=[
        ExportedTopic("orders", 1, 0, 3, 3, {"retention.ms": "60000", "preallocate": "true"}),
        ExportedTopic("events", 2, 0, 1, 3, {}),
        ExportedTopic("restoring", 3, 0, 1, 3, {"retention.ms": "1"}, incomplete=True),
    ],
    acls_enforced=True,
    users=[UserChange(Change.CREATE, "admin"), UserChange(Change.CREATE, "ann")],
    acls=[
        AclInfo("User:admin", Operation.ALL, ResourceKind.ALL, "*"),
        AclInfo("User:ann", Operation.READ, ResourceKind.TOPIC, "orders"),
    ],
    quotas=[QuotaInfo("User:ann", {"groups": 1, "connections": 2})],
)


def plan(text: str, *prune: str) -> Plan:
    mistakes = Mistakes()
    result = make_plan(
        parse_state(text.encode(), "f"), CLUSTER, {}, "User:admin", prune, (), mistakes, prune_unmanaged=True
    )
    check_totals(result, CLUSTER, mistakes)
    mistakes.check()
    return result


def acl(principal: str, operation: str, rest: str) -> str:
    return f'[[acls]]\nprincipal = "{principal}"\noperations = ["{operation}"]\n{rest}\n'


EMPTY = "acls = []\n[defaults]\n[topics]\n[users]\n[quotas]"
ANN_READS = "delete acl allow User:ann read on topic orders"


@pytest.mark.parametrize(
    ("text", "prune", "expected"),
    [
        ("{}", "", []),
        (EMPTY, "", []),
        (EMPTY, "topics", ["delete topic events", "delete topic orders"]),
        (EMPTY, "users acls quotas", ["delete user ann"]),
        (EMPTY, "acls quotas defaults", ["alter defaults ", ANN_READS, "delete quota User:ann"]),
        ("[users.ann]", "", []),
        ("acls = []\n[users.ann]\n[users.admin]", "", [ANN_READS]),
        (acl("User:ann", "write", 'topics = "a"'), "", ["create acl allow User:ann write on topic a", ANN_READS]),
        ('[topics.orders]\nconfigs = {"retention.ms" = "1min"}', "", []),
    ],
)
def test_what_is_kept_and_deleted(text: str, prune: str, expected: list[str]) -> None:
    assert [" ".join(change[:3]) for change in plan(text, *prune.split()).changes] == expected


def test_a_listed_entry_matches_exactly() -> None:
    result = plan('[topics.orders]\npartitions = 4\nreplication_factor = 2\n[quotas."User:ann"]\ngroups = 5')
    assert result.altered_topics == {"orders": (({}, ["retention.ms"]), {}, 4, 2)}
    assert result.quotas == {"User:ann": ({"groups": 5}, ["connections"])}


def test_a_changed_topic_holds_the_new_defaults_until_the_cluster_has_them() -> None:
    assert plan('[defaults]\n"retention.ms" = 90000\n[topics.orders]').altered_topics["orders"].temporary == {
        "retention.ms": "90000"
    }


@pytest.mark.parametrize(
    ("text", "prune", "warning"),
    [
        ('[topics.orders.configs]\n"retention.ms" = "30s"', "", "topic orders: shorter retention"),
        ('[defaults]\n"retention.ms" = "1d"', "", "topic events: shorter retention"),
        ("[defaults]", "defaults", "topic events: shorter retention can delete records older than 7 d"),
        ('[topics.events.configs]\n"retention.bytes" = "1GiB"', "", "topic events: a lower retention size"),
        ('[topics.events.configs]\n"cleanup.policy" = "compact"', "", "topic events: compaction will delete"),
        ("[topics.events]\nreplication_factor = 1", "", "topic events will have fewer replicas"),
        (acl("User:anne", "read", 'topics = "a"'), "", "acls entry 1 (User:anne): there is no user anne"),
        (acl("User:anne", "read", 'topics = "a"\ndeny = true'), "", "acls entry 1 (User:anne): there is no user anne"),
        (acl("User:ann", "read", 'groups = "test-*"\ndeny = true'), "", None),
        ('[topics.orders.configs]\n"retention.ms" = "2min"', "", None),
        ("[topics.orders]", "", None),
    ],
)
def test_warnings(text: str, prune: str, warning: str | None) -> None:
    warnings = plan(text, *prune.split()).warnings
    assert [found[: len(warning or "")] for found in warnings] == ([warning] if warning else [])


@pytest.mark.parametrize(
    ("text", "prune", "message"),
    [
        ("[topics.orders]\npartitions = 2", "", "topics.orders: the topic has 3 partitions, which cannot be reduced"),
        ("[topics.restoring]", "", "being restored"),
        (acl("User:admin", "read", 'topics = "a"'), "", "would lock you out"),
        (acl("User:*", "alter", "cluster = true\ndeny = true"), "", r"entry 1 \(User:\*\): this would lock you out"),
        ('[users]\n[quotas."User:ann/client:x"]', "users", "would delete user ann"),
    ],
)
def test_refusals(text: str, prune: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        plan(text, *prune.split())


def managed_plan(text: str, cluster: ClusterMetadata, stored: set[bytes], ann_created: int = 1) -> Plan:
    managed, desired = Managed(cluster, {"ann": ann_created}, stored), parse_state(text.encode(), "f")
    return make_plan(desired, cluster, {}, "User:admin", desired.sections, managed, Mistakes())


def keys_of(cluster: ClusterMetadata) -> set[bytes]:
    exported = parse_state(json.dumps(state_document(cluster)).encode(), "f")
    return set(Managed(cluster, {"ann": 1}, set()).missing_keys(exported))


def test_only_managed_entries_are_pruned() -> None:
    result = managed_plan(EMPTY, CLUSTER, set())
    assert result.changes == []
    assert tuple(warning.partition(":")[0] for warning in result.warnings) == PRUNABLE_SECTIONS
    assert managed_plan(EMPTY, CLUSTER, keys_of(CLUSTER)) == plan(EMPTY, *PRUNABLE_SECTIONS)


def test_an_entry_that_was_replaced_is_not_managed() -> None:
    cluster = replace(CLUSTER, configs={"retention.ms": "5"}, topics=[ExportedTopic("events", 9, 0, 1, 3, {})])
    result = managed_plan(EMPTY, cluster, keys_of(CLUSTER), ann_created=2)
    assert [change.kind for change in result.changes] == ["acl", "quota"]
    assert len(Managed(cluster, {"ann": 2}, keys_of(CLUSTER)).stale_keys(parse_state(b"{}", "f"))) == 5


@pytest.mark.parametrize(
    "setting", [{"retention.ms": "31536000000"}, {"cleanup.policy": "compact"}, {"retention.strategy": "none"}]
)
def test_an_omitted_setting_that_keeps_records_is_reset_only_by_pruning(setting: dict[str, str]) -> None:
    cluster = ClusterMetadata("c", topics=[ExportedTopic("t", 1, 0, 1, 1, setting | {"retention.bytes": "9"})])
    result = managed_plan("[topics.t]", cluster, set())
    assert result.altered_topics["t"].configs == ({}, ["retention.bytes"])
    assert [warning.partition("=")[0] for warning in result.warnings] == [f"topic t keeps {min(setting)}"]
    assert min(setting) in managed_plan("[topics.t]", cluster, keys_of(cluster)).altered_topics["t"].configs.remove
    desired, managed = parse_state(b"[topics.t]", "f"), Managed(cluster, {}, keys_of(cluster))
    assert make_plan(desired, cluster, {}, "User:admin", (), managed, Mistakes()) == result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("room", "document"),
    [
        (9, lambda names: {"topics": {name: {"partitions": 10_000} for name in names}}),
        (9_998, lambda names: {"users": dict.fromkeys(names)}),
        (9_998, lambda names: {"acls": [{"principal": "User:*", "operations": "read", "topics": names}]}),
        (9_999, lambda names: {"quotas": {f"User:{name}": {"groups": 1} for name in names}}),
    ],
)
def test_totals_include_what_the_cluster_has(room: int, document) -> None:
    names = [f"n{number}" for number in range(room)]
    assert len(plan(json.dumps(document(names))).changes) == room
    with pytest.raises(UsageError, match="the cluster would have 10"):
        plan(json.dumps(document([*names, "extra"])))


@pytest.mark.parametrize("retention", ["-1", "31536000000"])
def test_compaction_and_a_long_retention_are_kept_together(retention: str) -> None:
    topic = ExportedTopic("t", 1, 0, 1, 1, {"cleanup.policy": "compact", "retention.ms": retention})
    assert managed_plan("[topics.t]", ClusterMetadata("c", topics=[topic]), set()).changes == []


@pytest.mark.parametrize("resource", ['groups = "*-test"', 'groups = "a*b*"', 'topics = "*-test"'])
def test_a_deny_rule_with_a_misplaced_star_is_a_mistake(resource: str) -> None:
    with pytest.raises(UsageError, match="would deny nothing"):
        plan(acl("User:ann", "read", f"{resource}\ndeny = true"))


def test_an_exported_deny_rule_with_a_literal_star_is_accepted() -> None:
    [added] = plan(acl("User:ann", "read", "groups = '\\x2a-test'\ndeny = true")).added_acls
    assert added.pattern == r"\x2a-test"
