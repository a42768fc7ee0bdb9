"""Reading and writing the file of `flyq admin apply`."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from msgspec.structs import astuple

from flyq.apply.file import TopicEntry, parse_state, state_document, toml_text
from flyq.apply.yaml_documents import yaml_text
from flyq.model.errors import ConfigError, UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.messages.security import AclInfo, Change, QuotaInfo, UserChange
from flyq.model.security import Acl, Operation, ResourceKind

GUIDE = Path(__file__).parents[3] / "docs" / "reference" / "apply.md"
ACL = '[[acls]]\nprincipal = "User:a"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_documented_example(encoding: str) -> None:
    state = parse_state(GUIDE.read_text().partition("```toml")[2].partition("```")[0].encode(encoding), "f")
    assert state.topics["orders"] == TopicEntry(6, 3, {"retention.ms": "2592000000"})
    assert state.quotas == {"User:shop": {"bytes_in_per_second": 10 * 2**20}}
    assert Acl("User:shop", Operation.WRITE, ResourceKind.TOPIC, "shop.", prefix=True) in state.acls


@pytest.mark.parametrize(
    "text",
    [
        '[topics.t]\npartitions = 3\nconfigs.retention.ms = "7d"\nconfigs.cleanup.policy = ["delete", "compact"]',
        '{"users": null, "topics": {"t": {"partitions": 3.0, "replication_factor": null,'
        ' "configs": {"retention.ms": 6.048e+08, "cleanup.policy": "compact,delete", "flush.ms": null}}}}',
    ],
)
def test_unquoted_keys_and_rendered_values(text: str) -> None:
    state = parse_state(text.encode(), "f")
    assert state.sections == {"topics"}
    assert state.topics == {"t": TopicEntry(3, 0, {"retention.ms": "604800000", "cleanup.policy": "compact,delete"})}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("\n", "f is empty"),
        ("[topic.t]", "topic: unknown section; did you mean 'topics'?"),
        ("[topics.t]\npartition = 1", "topics.t: unknown key 'partition'; did you mean 'partitions'?"),
        ("[topics.t]\npartitions = 0", "topics.t: partitions must be a whole number"),
        ("[topics.t]\npartitions = true", "topics.t: partitions must be a whole number"),
        ("[topics.shop.orders]", 'quote a name that has dots, as in "shop.orders"'),
        ('[topics.t]\n"retention.ms" = 1', "belongs in the topic's configs"),
        ("[topics.t]\nretention.ms = 1", "belongs in the topic's configs"),
        ('[topics."a b"]', 'topics."a b": topic name'),
        ("[topics.__consumer_offsets]", "is internal"),
        ('[topics.t.configs]\n"retention.ms" = "6M"', "topics.t: retention.ms=6M: '6M' is ambiguous"),
        ('[defaults]\n"retention.ms" = 1\nretention.ms = 2', "defaults: retention.ms is set twice"),
        ('[users.a]\npassword = "secret"', "users.a: a password cannot be written"),
        ('[users]\na = "secret"', "users.a: the entry must be a table"),
        ('[users.a]\npassword_env = "secret!"', "users.a: password_env must be the name"),
        ('[users.a]\npassword_env = "A"\npassword_file = "b"', "mutually exclusive"),
        (ACL + 'operations = ["reed"]\ntopics = ["t"]', "acls entry 1 (User:a): unknown operation 'reed'"),
        (ACL + 'operations = ["read"]', "name a resource"),
        (ACL + 'operations = ["read"]\ntopics = ["a*b"]', "not a valid topic name"),
        (ACL + 'operations = ["read"]\ntopics = ["t"]\ndeny = "no"', "deny must be true or false"),
        ("[quotas.ann]\ngroups = 1", "quotas.ann: a subject must be"),
        ("[quotas.default]\ngroups = -1", "groups must be a whole number"),
        ('[quotas."address:10.0.0.1"]\n[quotas."address:10.0.0.1/32"]', "listed twice"),
        ('{"topics": {"t": {}, "t": {}}}', "the key 't' twice"),
        ('{"topics": ["t"]}', "topics: the section must be a table"),
        (ACL + 'operations = "read"\ngroups = "a, b"', "groups has a comma; write a list"),
        ("[topics.t.configs]\nunclean.leader.election.enable = true", "only false is supported"),
        ("[topics.t]\nreplication_factor = -2", "must be a whole number"),
        ("topics:\n  t:\n  t:", "line 3 of f: the key 't' appears twice"),
        ("topics:\n\tt:", "indent with spaces"),
        ("topics: {}\n---\nusers: {}", "a second document"),
        ("---\n# nothing", "f is empty"),
        ("defaults:\n  retention.ms:", "retention.ms has no value"),
        ("defaults:\n  log.retention.ms:", "log.retention.ms has no value (line 2)"),
        ("defaults:\n  log:\n    cleanup:\n      policy: ~", "log.cleanup.policy has no value (line 4)"),
        ("defaults:\n  flush: &a\n    ms:\n  retention:\n    <<: *a", "retention.ms has no value (line 3)"),
        ("topics:\n  t:\n    configs:\n      retention:", "topics.t: retention has no value (line 4)"),
        ("defaults:\n  log.retention.ms: ''", "retention.ms"),
        ("defaults:\n  cleanup.policy: [none]", "cleanup.policy"),
        ("defaults:\n  retention.strategy: ''", "retention.strategy"),
        ("defaults: {cleanup.policy: compact,delete}", "line 1 of f: the key at column 36 has no value"),
        ("acls:\n- {topics: orders, users, deny: true}", "line 2 of f: the key at column 20 has no value"),
        ("users: {a: {password: my,secret}}", "has no value"),
        ("defaults: {log.retention.ms: }", "has no value"),
        ("acls:\n- topics: t\n  deny:", "deny has no value (line 3)"),
        ("acls:\n- topics:\n  groups: g\n  deny: true", "topics has no value (line 2)"),
        ("acls:\n- topics: [*]", "quote a value that starts with *"),
        ("topics: &a {t: *a}", "no anchor"),
        ("users: !secret x", "tags are not supported"),
        ("users: 'secret", "not valid YAML"),
        pytest.param("topics: " + "[" * 100, "nested more than", id="nesting"),
        pytest.param(
            "a: &0 x\n" + "".join(f"a{n}: &{n + 1} [*{n}, *{n}]\n" for n in range(60)), "1,000,000 values", id="aliases"
        ),
        pytest.param("a." * 30_000 + "a = 1", "dotted parts", id="key"),
        pytest.param("[" + '"=#" . ' * 30_000 + "a]", "dotted parts", id="header"),
        pytest.param('x = {y = """a"""", ' + "a." * 30_000 + "a = 1}", "dotted parts", id="inline"),
        pytest.param(
            ACL + f'operations = ["read", "write"]\ntopics = {[*map(str, range(5_100))]}', "10,000 ACLs", id="acls"
        ),
        ("[topics.a]\nx = 1\n[users.b]\ny = 1", "2 mistake(s)"),
    ],
)
def test_mistakes_are_named(text: str, message: str) -> None:
    with pytest.raises((UsageError, ConfigError), match=re.escape(message)) as raised:
        parse_state(text.encode(), "f")
    assert "secret" not in raised.value.message


@pytest.mark.parametrize("write", [toml_text, yaml_text, json.dumps])
def test_an_export_reads_back(write) -> None:
    acls = [
        Acl("User:a.b", Operation.READ, ResourceKind.GROUP, 'a\\x20"b\\x2a\\xff', prefix=True),
        Acl("User:a.b", Operation.READ, ResourceKind.TOPIC, "*"),
        Acl("User:a.b", Operation.READ, ResourceKind.TOPIC, "x", allow=False),
        Acl("User:a.b", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "t\\x20x"),
        Acl("User:*", Operation.DESCRIBE, ResourceKind.CLUSTER, "*"),
        Acl("User:*", Operation.DESCRIBE, ResourceKind.CLUSTER, "cluster"),
        Acl("anonymous", Operation.ALL, ResourceKind.ALL, "*"),
    ]
    configs = {"index.strategy": "per-batch", "index.strategy.partitions": "1=sparse-time", "retention.ms": "-1"}
    topics = [
        ExportedTopic("a.b", 1, 0, 2, 3, configs | {"preallocate": "true"}),
        ExportedTopic("restoring", 2, 0, 1, 1, {}, incomplete=True),
    ]
    cluster = ClusterMetadata("c", topics=topics, users=[UserChange(Change.CREATE, "a.b")])
    cluster.acls = [AclInfo(*astuple(acl)) for acl in acls]
    cluster.quotas = [QuotaInfo("User:a.b/client:x\\x20y", {"requests_per_second": 5})]
    state = parse_state(write(state_document(cluster)).encode(), "f")
    assert state.topics == {"a.b": TopicEntry(2, 3, configs)}
    assert (set(state.acls), list(state.users)) == (set(acls), ["a.b"])
    assert state.quotas == {"User:a.b/client:x\\x20y": {"requests_per_second": 5}}
    assert parse_state(write(state_document(ClusterMetadata("empty"))).encode(), "f").sections == state.sections


def test_yaml_with_the_spellings_of_kafka() -> None:
    text = """# comment
    defaults: {log.retention.ms: 6.048e+08}
    topics:
      no: &base
        partitions: 010
        replication_factor: -1
        configs: {segment.index.bytes: 1024, unclean.leader.election.enable: false, cleanup.policy: [compact]}
      1.10: {<<: *base, partitions: -1}
      null:
    acls:
    - {principal: "User:a", operations: [DescribeConfigs, DESCRIBE_CONFIGS], groups: [007, "a,b"], deny: true}
    """
    state, configs = parse_state(text.encode(), "f"), {"cleanup.policy": "compact"}
    assert state.defaults == {"retention.ms": "604800000"}
    assert state.topics == {"no": (10, 0, configs), "1.10": (0, 0, configs), "null": (0, 0, {})}
    assert list(map(str, state.acls)) == [f"deny User:a describe_configs on group {name}" for name in ("007", "a,b")]
    assert len(state.warnings) == 2


@pytest.mark.parametrize("quote", ['"', "'", '"' * 3, "'" * 3])
def test_dots_in_strings_and_comments_are_not_limited(quote: str) -> None:
    name = "a." * 50
    state = parse_state(f"users.a.password_file = {quote}{name}{quote} # {name}".encode(), "f")
    assert state.users["a"].password_file == name


@pytest.mark.parametrize("parent", ["topics:\n  orders:\n    configs:", "topics:\n  orders:\ndefaults:"])
def test_a_misplaced_topic_is_not_taken_for_an_absent_setting(parent: str) -> None:
    with pytest.raises(UsageError, match="unknown setting 'audit'"):
        parse_state(f"{parent}\n      retention.ms: 30d\n      audit:\n".encode(), "f")


def test_harmless_nulls_count_as_absent() -> None:
    state = parse_state(b"defaults:\n  segment.ms:\ntopics:\n  deny:\n  t: {partitions: null}", "f")
    assert (state.defaults, state.topics) == ({}, {"deny": TopicEntry(), "t": TopicEntry()})
    assert parse_state(b'{"defaults": {"retention.ms": null}}', "f").defaults == {}
