"""The findings of `flyq doctor` for given cluster facts, and the contents of its bundle."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import Iterable
from typing import Any

import pytest
from click.testing import CliRunner

from flyq.cli.doctor import bundle, command
from flyq.health import codes
from flyq.health.checks import addresses, groups, partitions, permissions, quorum, settings
from flyq.health.checks import brokers as doctor_brokers
from flyq.health.codes import ERROR, INFO, OK, WARNING
from flyq.health.facts import BrokerFacts, Facts, Probe
from flyq.health.finding import Finding
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages.compaction import CompactionInfo
from flyq.model.messages.index import IndexGap, IndexInfo
from flyq.model.messages.offset import GroupListing
from flyq.model.reports.lag_rows import PartitionLag
from flyq.model.reports.limits import abbreviate
from tests.support.cli.doctor import (
    GIB,
    NOW,
    about,
    at,
    cluster,
    findings,
    group_lag,
    node,
    of_brokers,
    partition,
    successful_probe,
)

DAY = 86_400_000


def make_facts(broker: b.DescribeBrokerResponse | None = None, **changes: Any) -> Facts:
    return Facts(now_ms=NOW, brokers={1: BrokerFacts(broker or about(), **changes)})


def wrong(found: Iterable[Finding]) -> list[tuple[str, str]]:
    return [(finding.severity, finding.code) for finding in found if finding.severity != OK]


# -- addresses --------------------------------------------------------------------------------------------


def test_no_broker_responds() -> None:
    facts = Facts(now_ms=NOW, bootstrap=[Probe("h:1", error="h:1: connection refused", error_name="BrokerUnreachable")])
    assert wrong(findings(facts)) == [(ERROR, codes.BOOTSTRAP_UNREACHABLE)]


def test_one_of_two_brokers_responds() -> None:
    gone = Probe("h:1", error="refused", error_name="BrokerUnreachable")
    other = Probe("h:2", error="h:2 is no FlyQ client port", error_name="NotUpgraded")
    facts = Facts(now_ms=NOW, bootstrap=[successful_probe(1), gone, other])
    assert wrong(findings(facts)) == [(ERROR, codes.NOT_FLYQ), (WARNING, codes.BOOTSTRAP_UNREACHABLE)]


def test_advertised_addresses() -> None:
    found = [
        successful_probe(1, expected=1),
        Probe("h:9", expected=2, error="h:9: connection refused"),
        successful_probe(1, "h:8", expected=3),
    ]
    first, second, third = addresses.advertised(Facts(advertised=found))
    assert first.severity == OK
    assert (second.severity, second.code) == (third.severity, third.code) == (ERROR, codes.ADVERTISED_UNREACHABLE)
    assert "listen.advertise" in second.advice
    assert "belongs to broker 1" in third.seen


def test_two_clusters() -> None:
    facts = Facts(bootstrap=[successful_probe(1), successful_probe(1, "i:7171", "other")])
    [finding] = doctor_brokers.cluster_ids(facts)
    assert (finding.severity, finding.seen == "c: h:7171; other: i:7171") == (ERROR, True)
    [finding] = doctor_brokers.cluster_ids(Facts(bootstrap=[successful_probe(1)]))
    assert finding.severity == OK


@pytest.mark.parametrize(
    ("running", "severity", "seen"),
    [
        (["0.100.0", "0.11.0", "0.12.0"], WARNING, "0.11.0: 2; 0.12.0: 3; 0.100.0: 1"),
        (["0.11.0", "0.11.0"], INFO, "the brokers run 0.11.0, this command is 0.12.0"),
        (["0.12.0", "0.12.0"], OK, "0.12.0 on all brokers"),
    ],
)
def test_versions(running, severity, seen) -> None:
    facts = Facts(
        version="0.12.0",
        advertised=[successful_probe(n, version=version) for n, version in enumerate(running, 1)],
        cluster=cluster(*(at(n) for n, _ in enumerate(running, 1))),
    )
    [finding] = doctor_brokers.versions(facts)
    assert (finding.severity, finding.code, finding.seen) == (severity, codes.VERSIONS, seen)


# -- brokers ----------------------------------------------------------------------------------------------


def test_a_healthy_broker() -> None:
    [finding] = of_brokers(make_facts())
    assert (finding.severity, finding.what) == (OK, "broker 1")
    assert "ext4 50.0 GiB free" in finding.seen


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"disk_free": 14 * GIB}, (WARNING, codes.DISK_FULL)),
        (
            {"reasons": [b.ReasonInfo("disk-full", "the disk is nearly full")], "disk_free": GIB},
            (ERROR, codes.DISK_FULL),
        ),
        ({"filesystem": "tmpfs"}, (WARNING, codes.FILESYSTEM)),
        ({"filesystem": "zfs"}, (WARNING, codes.FILESYSTEM)),
        ({"filesystem": "nfs4"}, (WARNING, codes.FILESYSTEM)),
        ({"fsync": b.LatencyInfo(100, 1000, 1000, 500_000)}, (WARNING, codes.SLOW_FSYNC)),
        ({"loop_lag": b.LatencyInfo(100, 1000, 1000, 100_000)}, (WARNING, codes.LOOP_LAG)),
        ({"open_files": 900}, (WARNING, codes.OPEN_FILES)),
        ({"exposed": True}, (WARNING, codes.PLAIN_TEXT)),
        ({"certificates": [b.CertificateInfo("peer", "CN=1", NOW + 29 * DAY)]}, (WARNING, codes.CERTIFICATE)),
        ({"certificates": [b.CertificateInfo("peer", "CN=1", NOW - 1)]}, (ERROR, codes.CERTIFICATE)),
    ],
)
def test_broker_problems(changes: dict[str, Any], expected: tuple[str, str]) -> None:
    found = list(of_brokers(make_facts(about(**changes))))
    assert wrong(found) == [expected]
    assert len(found) == 1, "nothing is fine about it"
    assert found[0].advice


@pytest.mark.parametrize(
    "changes",
    [
        {"open_files": 900, "open_files_limit": -1},
        {"disk_free": -1, "disk_total": -1, "filesystem": "", "open_files": -1},
        {"certificates": [b.CertificateInfo("peer", "CN=1", NOW + 31 * DAY)]},
        {"fsync": b.LatencyInfo(100, 1000, 1000, 250_000)},
        {"fsync": b.LatencyInfo(99, 1000, 1000, 500_000), "loop_lag": b.LatencyInfo(99, 1000, 1000, 500_000)},
    ],
)
def test_unknown_or_acceptable_values(changes: dict[str, Any]) -> None:
    assert wrong(of_brokers(make_facts(about(**changes)))) == []


def test_clocks() -> None:
    def clock(ahead: float, unsure: float = 0) -> list[tuple[str, str]]:
        return wrong(of_brokers(make_facts(ahead_ms=ahead, unsure_ms=unsure)))

    assert clock(900) == clock(-1500, 600) == []
    assert clock(1500) == clock(-1500, 100) == [(WARNING, codes.CLOCK)]
    assert clock(-31_000) == [(ERROR, codes.CLOCK)]


def test_brokers_that_do_not_report() -> None:
    facts = Facts(
        brokers={1: BrokerFacts(error="refused"), 2: BrokerFacts(error="refused")},
        cluster=cluster(at(1, fenced=True), at(2)),
    )
    assert wrong(of_brokers(facts)) == [
        (ERROR, codes.BROKER_FENCED), (ERROR, codes.BROKER_UNREACHABLE), (WARNING, codes.BROKER_UNREACHABLE),
    ]  # fmt: skip


# -- the cluster ------------------------------------------------------------------------------------------


def test_consensus() -> None:
    def raft(*nodes: c.DescribeRaftResponse, controller: int | None = 1) -> list[tuple[str, str]]:
        facts = Facts(cluster=cluster(at(1), controller=controller), raft={one.node_id: one for one in nodes})
        return wrong(findings(facts, quorum.controller, quorum.voters, quorum.progress))

    assert raft(node(1, "leader"), node(2), node(3)) == []
    assert raft(node(1, "leader"), node(2)) == [(WARNING, codes.VOTER_MISSING)]
    assert raft(node(1), controller=None) == [(ERROR, codes.NO_CONTROLLER), (ERROR, codes.QUORUM)]
    lagging = node(3, applied=100, commit=50_000)
    assert raft(node(1, "leader", applied=50_000), node(2, applied=49_000), lagging) == [(WARNING, codes.RAFT_BEHIND)]
    assert raft(node(1, "leader"), node(2, writer_stalled=True), node(3)) == [(ERROR, codes.WRITER_STALLED)]
    assert list(findings(Facts(), quorum.controller, quorum.voters, quorum.progress)) == []


def test_a_missing_response_is_unknown_until_the_cluster_confirms_the_failure() -> None:
    def check(timed_out: list[int], *, controller: int | None = 1, fenced: int = 0) -> list[Finding]:
        facts = Facts(
            cluster=cluster(*(at(n, fenced=n == fenced) for n in (1, 2, 3)), controller=controller),
            raft={n: node(n, "leader" if n == controller else "follower") for n in (1, 2, 3) if n not in timed_out},
            raft_timed_out=timed_out,
            advertised=[Probe("h:1", n, error="no response", timed_out=True) for n in timed_out],
            brokers={n: BrokerFacts(error="no response", timed_out=True) for n in timed_out},
        )
        return [finding for finding in findings(facts) if finding.is_problem]

    for timed_out in ([1], [3], [1, 2], [2, 3], [1, 2, 3]):
        found = check(timed_out)
        assert found and all(f.severity == WARNING and f.seen.startswith("unknown: ") for f in found), found
        assert all("--timeout" in finding.advice for finding in found)
    assert {(ERROR, codes.BROKER_UNREACHABLE), (ERROR, codes.ADVERTISED_UNREACHABLE)} <= {*wrong(check([3], fenced=3))}
    assert {(ERROR, codes.NO_CONTROLLER), (ERROR, codes.QUORUM)} <= {*wrong(check([1, 2], controller=None))}


def test_partitions_by_kind() -> None:
    states = [partition(0, "leaderless"), *[partition(n, "under-replicated") for n in range(1, 9)], partition(9, "new")]
    leaderless, new, replicas = findings(Facts(partitions=states), partitions.problems)
    assert (leaderless.severity, leaderless.code, leaderless.what) == (ERROR, codes.LEADERLESS, "1 partition")
    assert (replicas.severity, replicas.what) == (WARNING, "8 partitions")
    assert replicas.seen == "t-1, t-2, t-3, t-4, t-5 and 3 more: why under-replicated"
    assert (new.code, new.severity) == ("new", ERROR)  # from a later release
    [fine] = findings(Facts(cluster=cluster(at(1))), partitions.problems)
    assert fine.severity == OK
    # without a controller the metadata is stale, so no check is reported as passed
    assert findings(Facts(cluster=cluster(at(1), controller=None)), partitions.problems) == []


def test_coordinators() -> None:
    facts = Facts(
        cluster=cluster(at(1), at(2, fenced=True)),
        groups=[GroupListing(b"a", coordinator=1), GroupListing(b"b\xff", coordinator=2), GroupListing(b"c")],
    )
    [finding] = groups.coordinators(facts)
    assert (finding.code, finding.seen) == (codes.COORDINATOR, "b\\xff, c: no coordinator")


def topic(name: str, replicas: int, **configs: str) -> m.TopicDescription:
    values = {key.replace("_", "."): m.ConfigValue(value, "topic") for key, value in configs.items()}
    listed = list(range(1, replicas + 1))
    return m.TopicDescription(name=name, configs=values, partitions=[m.PartitionInfo(0, 1, 1, listed, listed)])


def test_risky_configurations() -> None:
    topics = [
        topic("fine", 3, min_insync_replicas="2", flush_policy="group"),
        topic("one", 1, min_insync_replicas="1"),
        topic("alone", 3, min_insync_replicas="1"),
        topic("loose", 2, flush_policy="os", min_insync_replicas="1"),
        topic("os", 3, flush_policy="os", min_insync_replicas="2"),
    ]
    facts = Facts(cluster=cluster(at(1), at(2), at(3)), topics=topics)
    found = list(settings.configurations(facts))
    assert [(finding.severity, finding.what) for finding in found] == [
        (WARNING, "topic one"), (WARNING, "topic alone"), (WARNING, "topic loose"), (INFO, "topic os"),
    ]  # fmt: skip
    assert found[0].advice == "run flyq admin topics alter TOPIC --replication-factor 3"
    # a single broker is expected to have one replica of each partition
    assert wrong(settings.configurations(Facts(cluster=cluster(at(1)), topics=[topics[1]]))) == []


def test_groups_that_are_far_behind() -> None:
    lagging = [
        PartitionLag(b"slow", "t", 0, 5, 1_000, 301.0), PartitionLag(b"slow", "t", 1, 5, 2_000, 7_200.0),
        PartitionLag(b"fine", "t", 0, 5, 9_000, 300.0), PartitionLag(b"unknown", "t", 0, 5, 9_000, None),
    ]  # fmt: skip
    [finding] = group_lag(Facts(lagging=lagging))
    assert (finding.severity, finding.code, finding.what) == (WARNING, codes.CONSUMER_LAG, "1 group")
    assert finding.seen == "slow is 2 h 0 m behind in t-1 (2,000 records)" and finding.advice
    assert list(group_lag(Facts(lagging=lagging[2:]))) == []


def test_abandoned_groups_do_not_hide_late_ones() -> None:
    seconds = {b"abandoned-%d" % n: 90_000.0 for n in range(9)} | {b"failed": 400.0, b"running": 600.0}
    lagging = [PartitionLag(group, "t", 0, 5, 1, behind) for group, behind in seconds.items()]
    [finding] = group_lag(Facts(lagging=lagging, groups=[GroupListing(b"running", members=1)]))
    assert [part.split()[0] for part in finding.seen.split(", ")[:2]] == ["running", "failed"]
    assert finding.seen.endswith(" and 6 more")


@pytest.mark.parametrize(("members", "severity", "names"), [(0, INFO, "a, b"), (1, WARNING, "b, a")])
def test_groups_that_were_not_checked_are_reported(members: int, severity: str, names: str) -> None:
    facts = Facts(groups=[GroupListing(b"a"), GroupListing(b"b", members=members)], unmeasured_groups=[b"a", b"b"])
    [finding] = groups.unmeasured(facts)
    assert (finding.severity, finding.what, finding.seen.rpartition(": ")[2]) == (severity, "2 groups", names)
    assert list(groups.unmeasured(Facts())) == []


def test_indexes_that_are_not_complete() -> None:
    def index(kind: str, seconds: int, rebuilding: int) -> IndexInfo:
        gaps = [IndexGap(0, 5, 100, f"{kind} is damaged")]
        return IndexInfo(topic="t", kind=kind, stale_ms=seconds * 1000, rebuilding=rebuilding, gap_count=1, gaps=gaps)

    facts = Facts(indexes=[(1, index("key", 601, 1)), (2, index("json:a", 600, 1)), (2, index("json:b", 3, 0))])
    lasting, building = partitions.indexes(facts)
    assert (lasting.severity, lasting.code, building.severity) == (WARNING, codes.INDEX_STALE, INFO)
    assert lasting.seen == "not complete for 10 minutes: key of t-0 on broker 1 (key is damaged)"
    assert building.seen == "being built: json:a of t-0 on broker 2 (json:a is damaged)"


def test_compaction_that_failed() -> None:
    infos = [(1, CompactionInfo(topic="t", failure="no room")), (2, CompactionInfo(topic="t"))]
    [finding] = partitions.compaction(Facts(compaction=infos))
    assert (finding.what, finding.code) == ("t-0 on broker 1", codes.COMPACTION)


def test_failed_requests() -> None:
    silent = {"raft of broker 1": "refused", "metrics of broker 11": "404"}
    facts = Facts(failed_checks={"topics": "timed out", **silent}, brokers={1: BrokerFacts(error="refused")})
    metrics, topics = permissions.failed_checks(facts)
    assert (topics.severity, topics.what, metrics.what) == (WARNING, "topics", "metrics of broker 11")


def test_the_worst_findings_come_first() -> None:
    found = [Finding(codes.CLOCK, severity, "", severity=severity) for severity in (OK, INFO, ERROR, WARNING, ERROR)]
    assert [finding.what for finding in findings(Facts(), lambda facts: found)] == [ERROR, ERROR, WARNING, INFO, OK]
    assert [finding.is_problem for finding in found] == [False, False, True, True, True]
    assert found[2].row()["runbook"] == "docs/runbook.md#clock"
    assert abbreviate(["a"]) == "a"


# -- bundle -----------------------------------------------------------------------------------------------


def unpacked(data: bytes) -> dict[str, bytes]:
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        assert archive.testzip() is None
        return {name: archive.read(name) for name in archive.namelist()}


def test_bundle_contents() -> None:
    facts = make_facts()
    facts.groups = [GroupListing(b"g\xff", coordinator=1)]
    facts.metrics = {1: "flyq_build_info 1\n"}
    found = unpacked(bundle.pack(bundle.files(facts, findings(facts))))
    assert {"README.txt", "findings.json", "brokers.json", "raft.json", "configs.json", "metrics/broker-1.txt"} <= set(
        found
    )
    for name, data in found.items():
        if name.endswith(".json"):
            json.loads(data)
    assert json.loads(found["brokers.json"])["1"]["about"]["filesystem"] == "ext4"
    assert json.loads(found["groups.json"])[0]["group"] == "g\\xff"
    assert json.loads(found["versions.json"])["brokers"]["1"]["version"] == "0.1.0"


def test_the_file_names_of_a_bundle() -> None:
    facts = make_facts()
    facts.failed_checks = {"groups": "timed out"}
    found = bundle.files(facts, [])
    names = "addresses brokers cluster compaction configs findings groups health indexes not_told partitions raft"
    assert {f"{name}.json" for name in (*names.split(), "topics", "versions")} <= set(found)
    assert json.loads(found["not_told.json"]) == {"groups": "timed out"}


def test_a_bundle_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundle, "MAX_FILE_BYTES", 1000)
    monkeypatch.setattr(bundle, "MAX_TOTAL_BYTES", 2500)
    found = unpacked(bundle.pack({"a": "x" * 5000, "b": "y" * 900, "c": "z" * 900, "d": "ok"}))
    assert len(found["a"]) <= 1000
    assert found["a"].endswith(b"at the bundle size limit\n")
    assert found["LEFT_OUT.txt"] == b"c\n"
    assert found["d"] == b"ok"


def test_a_missing_accelerator_is_reported_but_is_no_problem():
    facts = Facts(accelerator_problem="it was not built", brokers={2: BrokerFacts(about=about(accelerator=False))})
    found = [finding for finding in findings(facts) if finding.code == "accelerator"]
    assert [(finding.seen, finding.is_problem) for finding in found] == [
        ("not in use here: it was not built", False),
        ("not in use on broker 2", False),
        ("interpreted on broker 2", False),
    ]


def test_the_build_of_each_broker_is_reported():
    brokers = {number: BrokerFacts(about=about(compiled_core=number != 2)) for number in (1, 2, 3)}
    assert "compiled on broker 1, 3; interpreted on broker 2" in [one.seen for one in findings(Facts(brokers=brokers))]


def test_a_bundle_masks_a_secret_that_a_client_used_as_a_name() -> None:
    token = f"flyq_{'0' * 16}_{'s' * 43}"
    facts = Facts(
        groups=[GroupListing(token.encode(), coordinator=1)],
        failed_checks={"groups": 'not password="sesame"'},
        metrics={1: f'flyq_group_members{{group="{token}"}} 1\n'},
    )
    found = bundle.files(facts, [])
    assert json.loads(found["groups.json"])[0]["group"] == f"flyq_{'0' * 16}_***"
    assert json.loads(found["not_told.json"]) == {"groups": 'not password="***"'}
    assert token not in "".join(found.values())


def test_a_finding_masks_a_token_that_was_given_as_the_address() -> None:
    found = findings(Facts(bootstrap=[Probe(f"flyq_{'0' * 16}_{'s' * 43}:7171", error="unknown host")]))
    rows = str([finding.row() for finding in found])
    assert f"flyq_{'0' * 16}_***:7171" in rows
    assert "sss" not in rows


def test_ignore_also_hides_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    async def collect(target: object, metrics: bool) -> Facts:
        return Facts(denied={"User:cron may not read topic orders": ["age of unread records"]}, hidden_topics=1)

    def denials(*options: str) -> list[str]:
        document = json.loads(CliRunner().invoke(command.doctor, ["--format=json", *options]).stdout)
        return [row["seen"] for row in document["findings"] if row["what"] == "permissions"]

    monkeypatch.setattr(command, "collect", collect)
    assert len(denials()) == 2
    assert denials("--ignore=not-told") == []
