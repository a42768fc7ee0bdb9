"""`flyq admin` against three brokers with test-built metadata: every unhealthy state, and commands that change it."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from flyq.cli.root import run
from flyq.metadata.commands.commands import UncleanRecover
from tests.support.brokers.admin_brokers import AdminBrokers
from tests.support.commands import Result

pytestmark = pytest.mark.slow


@pytest.fixture
def brokers() -> Iterator[AdminBrokers]:
    """Topics `orders` and `events`, two partitions of three replicas each, M = 2."""
    with AdminBrokers() as brokers:
        brokers.metadata.create("orders", 2)
        brokers.metadata.create("events", 2)
        yield brokers


Admin = Callable[..., Result]


@pytest.fixture
def admin(brokers: AdminBrokers, capfdbinary: pytest.CaptureFixture[bytes]) -> Admin:
    """Run `flyq admin ...`."""

    def command(*arguments: object) -> Result:
        capfdbinary.readouterr()
        code = run(["admin", *map(str, arguments), "-b", brokers.address, "--timeout", "3s"])
        out, err = capfdbinary.readouterr()
        return Result(code, out, err.decode())

    return command


@pytest.fixture
def admin_json(admin: Admin) -> Callable[..., Any]:
    """The JSON document of a command that must succeed, or end with `code`."""

    def admin_json(*arguments: object, code: int = 0) -> Any:
        done = admin(*arguments, "--format", "json")
        assert done.code == code, done
        return json.loads(done.out)

    return admin_json


def lose(brokers: AdminBrokers, topic: str = "orders") -> tuple[int, int]:
    """Partition 0 loses every complete replica. Returns (former leader, lagging follower), both live."""
    metadata = brokers.metadata
    leader, second, third = metadata.state(topic).replicas
    metadata.set_isr([leader, second], topic)
    for broker in (second, leader):
        metadata.fence(broker)
    for broker in (second, leader):
        metadata.register(broker, lossy=[(metadata.state(topic).topic_id, 0)])
    assert metadata.state(topic).leader is None
    return leader, third


# -- health -----------------------------------------------------------------------------------------------


def test_healthy(admin: Admin) -> None:
    assert admin("cluster", "health") == (0, b"healthy\n", "")


def test_a_broker_that_is_down_but_not_fenced_yet(brokers: AdminBrokers, admin_json: Any) -> None:
    brokers.down(3)
    found = admin_json("cluster", "health", code=10)
    assert found["healthy"] is False
    by_code = {reason["code"]: reason for reason in found["reasons"]}
    assert by_code.keys() == {"broker-unreachable", "voter-missing"}
    reason = by_code["broker-unreachable"]
    assert reason["what"] == "broker 3"
    assert reason["reason"].startswith("unreachable from here, but the cluster sees it alive: 127.0.0.1:")


def test_unhealthy_partitions_of_hidden_topics(
    brokers: AdminBrokers, admin_json: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nothing_visible(*arguments: Any, **options: Any) -> list[Any]:
        return []

    for listing in ("list_topics", "describe_partitions"):
        monkeypatch.setattr(f"flyq.client.admin.admin.Admin.{listing}", nothing_visible)
    assert admin_json("cluster", "health")["healthy"]
    brokers.metadata.fence(3)
    reason = admin_json("cluster", "health", code=10)["reasons"][-1]
    assert reason["reason"] == "4 partition(s) of topics that you may not describe are under-replicated"


def test_a_fenced_broker_and_its_impact(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    brokers.down(3)
    brokers.metadata.fence(3)
    found = admin_json("cluster", "health", code=10)["reasons"]
    assert "voter-missing" in {reason["code"] for reason in found}
    found = [reason for reason in found if reason["code"] != "voter-missing"]
    assert {name: found[0][name] for name in ("what", "code", "runbook", "reason")} == {
        "what": "broker 3", "code": "broker-fenced", "runbook": "docs/runbook.md#broker-fenced",
        "reason": "the broker is fenced after missing heartbeats and leads no partitions",
    }  # fmt: skip
    assert {(r["what"].partition("-")[1], r["code"]) for r in found[1:]} == {
        ("", "broker-unreachable"), ("-", "under-replicated"),
    }  # fmt: skip
    assert [(r["what"], r["reason"]) for r in found[2:]] == [
        (f"{topic}-{n}", "broker 3 is fenced (no heartbeat) and not in sync")
        for topic in ("events", "orders") for n in (0, 1)
    ]  # fmt: skip
    assert admin_json("partitions", "list", "orders", "--under-min-isr")["partitions"] == []
    assert len(admin_json("partitions", "list", "orders", "--under-replicated")["partitions"]) == 2
    described = admin_json("cluster", "describe")
    assert (described["fenced"], described["under_replicated"], described["leaderless"]) == ([3], 4, 0)
    table = admin("cluster", "health").out.decode()
    assert table.splitlines()[0].split() == ["WHAT", "REASON", "RUNBOOK"]


def test_problems_reported_by_a_broker(brokers: AdminBrokers, admin_json: Any) -> None:
    brokers.health[2] = ["the disk is nearly full"]
    [reason] = admin_json("cluster", "health", code=10)["reasons"]
    assert (reason["what"], reason["code"], reason["reason"]) == ("broker 2", "disk-full", "the disk is nearly full")
    [row] = admin_json("brokers", "describe", 2)["brokers"]
    assert row["reasons"] == ["the disk is nearly full"]


def test_a_voter_that_never_joined(brokers: AdminBrokers, admin_json: Any) -> None:
    for raft in brokers.raft.values():
        raft.voters = (1, 2, 3, 4, 5)
    found = admin_json("cluster", "health", code=10)["reasons"]
    assert [r["what"] for r in found] == ["broker 4", "broker 5"]
    assert "never joined" in found[0]["reason"]


def test_leaderless(brokers: AdminBrokers, admin_json: Any) -> None:
    lose(brokers)
    found = admin_json("cluster", "health", code=10)["reasons"]
    [reason] = [r["reason"] for r in found if r["what"] == "orders-0"]
    assert "no replica is known to hold every acknowledged record" in reason
    assert "flyq admin partitions recover" in reason
    [row] = admin_json("partitions", "list", "--unavailable")["partitions"]
    assert (row["topic"], row["partition"], row["leader"], row["isr"], row["elr"]) == ("orders", 0, None, [], [])
    assert [problem["kind"] for problem in row["problems"]] == ["leaderless"]


# -- partitions -------------------------------------------------------------------------------------------


def test_lag_as_reported_by_each_leader(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    state = brokers.metadata.state("orders", 1)
    assert state.leader is not None
    slow, other = [b for b in state.replicas if b != state.leader]
    brokers.lags[state.id] = {slow: (100, 1500, 4.0), other: (1600, 0, 0.0)}
    rows = admin_json("partitions", "list", "-r", "ord.*")["partitions"]
    assert [(row["partition"], row["lag_records"]) for row in rows] == [(0, None), (1, 1500)]
    described = admin_json("partitions", "describe", "orders", "-p", 1)["states"]
    followers = {f["broker_id"]: f for f in described[0]["followers"]}
    assert (followers[slow]["matched"], followers[slow]["lag_records"], followers[slow]["caught_up_ms"]) == (
        100, 1500, 4000,
    )  # fmt: skip
    done = admin("partitions", "describe", "orders", "-p", 1)
    assert done.code == 0
    lines = done.out.decode().splitlines()
    assert lines[0].split() == [
        "TOPIC",
        "PARTITION",
        "EPOCH",
        "BROKER",
        "ROLE",
        "IN",
        "SYNC",
        "REPLICATED",
        "TO",
        "LAG",
        "CAUGHT",
        "UP",
    ]
    [line] = [line for line in lines if f" {slow}  follower" in line]
    assert line.split()[-6:] == ["yes", "100", "1500", "4.0", "s", "ago"]
    assert f"orders-1: follower-lag: broker {slow} is in the ISR but 1,500 records behind, for 4.0 s" in lines


def test_health_over_http(brokers: AdminBrokers) -> None:
    state = brokers.metadata.state("orders", 1)
    assert state.leader is not None
    slow = state.replicas[-1]
    brokers.lags[state.id] = {slow: (100, 1500, 4.0)}

    def get(path: str) -> Any:
        with urllib.request.urlopen(f"http://{brokers.address_of(state.leader)}{path}", timeout=10) as response:
            return json.load(response)

    [found] = get("/v1/partitions/health?unhealthy=1")["partitions"]
    assert (found["topic"], found["partition"], found["healthy"]) == ("orders", 1, False)
    assert [problem["kind"] for problem in found["problems"]] == ["follower-lag"]
    assert {f["broker_id"]: f["lag_records"] for f in found["followers"]}[slow] == 1500
    assert {p["leader"] for p in get("/v1/partitions/health?led=1")["partitions"]} == {state.leader}
    brokers.metadata.fence(slow)
    cluster = get("/v1/cluster")
    assert [b["broker_id"] for b in cluster["brokers"] if b["fenced"]] == [slow]
    assert cluster["under_replicated"] == 4


def test_unknown_partitions(admin: Admin) -> None:
    assert admin("partitions", "list", "nosuch").code == 4
    assert admin("partitions", "list", "-r", "nosuch.*").code == 4
    assert admin("partitions", "describe", "orders", "-p", 9).code == 4
    assert admin("partitions", "elect-leaders", "orders", "-p", 9).code == 4


# -- elections --------------------------------------------------------------------------------------------


def test_electing_leaders(brokers: AdminBrokers, admin: Admin, admin_json: Any) -> None:
    metadata = brokers.metadata
    first = metadata.state("orders").replicas[0]
    metadata.fence(first)
    metadata.unfence(first)
    refused = admin("partitions", "elect-leaders", "orders", "-p", 0, "-y")
    assert (refused.code, refused.out) == (1, b"")
    assert f"orders-0: broker {first}, the preferred replica, cannot lead now: it is not in sync" in refused.err
    metadata.set_isr(list(metadata.state("orders").replicas))
    rows = admin_json("partitions", "elect-leaders", "orders", "--dry-run")["results"]
    assert rows == [
        {"name": "orders-0", "result": "would move", "leader": first, "error": None},
        {"name": "orders-1", "result": "unchanged", "leader": metadata.state("orders", 1).leader, "error": None},
    ]
    unconfirmed = admin("partitions", "elect-leaders", "orders")
    assert unconfirmed.code == 2 and "--yes" in unconfirmed.err
    assert metadata.state("orders").leader != first
    done = admin("partitions", "elect-leaders", "-r", "order.", "-p", 0, "-y")
    assert (done.code, done.out) == (0, f"orders-0: moved (leader {first})\n".encode())
    assert metadata.state("orders").leader == first
    assert admin("partitions", "elect-leaders", "-r", "order.", "-p", 0).out == (
        f"orders-0: unchanged (leader {first})\n".encode()
    )


# -- recovery ---------------------------------------------------------------------------------------------


def test_recovering_a_partition(brokers: AdminBrokers, admin: Admin, admin_json: Any) -> None:
    _, behind = lose(brokers)
    before = brokers.metadata.state("orders")
    how = ("partitions", "recover", "orders", "--broker", behind, "--reason", "both disks are gone")
    [row] = admin_json(*how, "--dry-run")["results"]
    assert (row["result"], row["leader"]) == ("would be recovered", behind)
    unconfirmed = admin(*how)
    assert unconfirmed.code == 2
    assert "lose the acknowledged records" in unconfirmed.err and "no replica is known" in unconfirmed.err
    assert brokers.metadata.state("orders") == before
    done = admin(*how, "-y")
    epoch = brokers.metadata.state("orders").leader_epoch
    assert (done.code, done.out) == (0, f"orders-0: recovered (leader {behind}, leader_epoch {epoch})\n".encode())
    state = brokers.metadata.state("orders")
    assert (state.leader, state.data_loss_possible) == (behind, True)
    command = brokers.metadata.proposed[-1]
    assert isinstance(command, UncleanRecover) and command.reason == "both disks are gone"
    again = admin(*how, "-y")
    assert (again.code, again.out) == (0, b"")
    assert "nothing to recover" in again.err


def test_recovery_requires_its_arguments_and_confirmation(brokers: AdminBrokers, admin: Admin) -> None:
    lose(brokers)
    assert admin("partitions", "recover", "orders", "--broker", 1, "--reason", " ", "-y").code == 2
    assert admin("partitions", "recover", "orders", "--broker", 1, "-y").code == 2
    assert admin("partitions", "recover", "orders", "--reason", "x", "-y").code == 2
    assert admin("partitions", "recover", "--broker", 1, "--reason", "x", "-y").code == 2
    assert admin("partitions", "recover", "orders", "--broker", 9, "--reason", "x", "-y").code == 4
    assert admin("partitions", "recover", "nosuch", "--broker", 1, "--reason", "x", "-y").code == 4
    brokers.metadata.fence(1)
    fenced = admin("partitions", "recover", "orders", "--broker", 1, "--reason", "x", "-y")
    assert fenced.code == 1 and "broker 1 is fenced" in fenced.err


# -- brokers, configurations, Raft ------------------------------------------------------------------------


def test_brokers(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    brokers.metadata.fence(2)
    rows = admin_json("brokers", "list")["brokers"]
    assert [(row["broker"], row["fenced"], row["rack"], row["controller"]) for row in rows] == [
        (1, False, "r1", True), (2, True, "r2", False), (3, False, "r3", False),
    ]  # fmt: skip
    assert sum(row["leads"] for row in rows) == 4
    assert [row["in_sync"] for row in rows] == [4, 0, 4]
    described = admin_json("brokers", "describe", "1-2")["brokers"]
    assert [row["broker"] for row in described] == [1, 2]
    assert described[1]["endpoints"] == {"client": f"127.0.0.1:{described[1]['port']}"}
    missing = admin("brokers", "describe", 7)
    assert (missing.code, missing.err) == (4, "flyq: error: there is no broker 7; known brokers: 1, 2, 3\n")
    table = admin("brokers", "describe", 1).out.decode()
    assert "incarnation" in table and "live" not in table


def test_configurations_of_the_cluster(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    change = ("configs", "alter", "--cluster", "-c", "min.insync.replicas=3")
    assert admin(*change, "--dry-run").out == b"(cluster): would be changed\n"
    assert admin(*change).code == 2  # no terminal to prompt on
    assert dict(brokers.metadata.image.configs) == {}
    assert admin(*change, "-y").out == b"(cluster): changed\n"
    [row] = admin_json("configs", "describe", "--cluster", "--changed")["configs"]
    assert (row["topic"], row["key"], row["value"], row["origin"]) == (
        "(cluster)",
        "min.insync.replicas",
        "3",
        "cluster",
    )
    brokers.metadata.fence(3)
    assert len(admin_json("partitions", "list", "--under-min-isr")["partitions"]) == 4
    assert admin("configs", "alter", "--cluster", "--remove", "min.insync.replicas", "-y").code == 0
    assert admin_json("partitions", "list", "--under-min-isr")["partitions"] == []
    wrong = admin("configs", "alter", "--cluster", "-c", "min.insync.replica=1", "-y")
    assert wrong.code == 2 and "did you mean 'min.insync.replicas'?" in wrong.err
    assert admin("configs", "alter", "-y", "-c", "retention.ms=1").code == 2
    assert admin("configs", "describe", "orders", "--cluster").code == 2


def test_configurations_of_topics_by_pattern(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    assert admin("configs", "alter", "-r", "(orders|events)", "-c", "retention.ms=1h", "--yes").code == 0
    rows = admin_json("configs", "describe", "-r", ".*", "--changed")["configs"]
    assert [(row["topic"], row["value"]) for row in rows] == [("events", "3600000"), ("orders", "3600000")]
    partly = admin("configs", "describe", "orders", "nosuch", "--changed", "--format", "json")
    assert partly.code == 3
    assert [error["name"] for error in json.loads(partly.out)["errors"]] == ["nosuch"]
    assert admin("configs", "describe", "orders", "events", "--changed").out.startswith(b"TOPIC")


def test_raft(brokers: AdminBrokers, admin_json: Any, admin: Admin) -> None:
    brokers.raft[1].disconnected = {3}
    brokers.down(3)
    rows = admin_json("raft", "status")["nodes"]
    assert [(row["node"], row["role"], row["term"], row["behind"]) for row in rows] == [
        (1, "leader", 7, 0), (2, "follower", 7, 0), (3, None, None, 2),
    ]  # fmt: skip
    assert rows[2]["error"]["name"] == "BrokerUnreachable"
    assert admin("raft", "status").code == 0
    away = admin("raft", "transfer", 3, "-y")
    assert away.code == 1 and "broker 3 cannot lead Raft now" in away.err
    assert admin("raft", "transfer", 9, "-y").code == 4
    assert admin("raft", "transfer", "--dry-run").out == b"raft: would move (before 1, leader 2)\n"
    assert admin("raft", "transfer").code == 2  # no terminal to prompt on
    assert brokers.raft[1].leader_id == 1
    assert admin("raft", "transfer", 2, "-y").out == b"raft: moved (before 1, leader 2)\n"
    assert brokers.raft[1].leader_id == 2


def test_a_loss_is_reported_until_it_is_acknowledged(brokers: AdminBrokers, admin: Admin, admin_json: Any) -> None:
    _, behind = lose(brokers)
    admin("partitions", "recover", "orders", "--broker", behind, "--reason", "gone", "-y")
    assert b"data-loss" in admin("cluster", "health").out
    assert b"data-loss" in admin("topics", "describe", "orders").out
    how = ("partitions", "acknowledge-loss", "orders")
    assert admin_json(*how, "--dry-run")["results"][0]["result"] == "would be acknowledged"
    assert admin(*how).code == 2
    assert brokers.metadata.state("orders").data_loss_possible
    assert admin_json(*how, "-y")["results"][0]["result"] == "acknowledged"
    assert b"data-loss" not in admin("cluster", "health").out
    assert "nothing to acknowledge" in admin(*how, "-y").err


def test_health_reports_the_disk_states_in_the_metadata(brokers: AdminBrokers, admin: Admin) -> None:
    def reported():
        with urllib.request.urlopen(f"http://{brokers.address}/v1/cluster/health") as response:
            documents = json.load(response), json.loads(admin("cluster", "health", "--format", "json").out)
        return [[(r["what"], r["code"]) for r in d["reasons"] if r["code"].startswith("disk-")] for d in documents]

    brokers.metadata.set_disk_state(2, full=True)
    brokers.metadata.set_disk_state(3, stalled=True)
    assert reported() == [[("broker 2", "disk-full"), ("broker 3", "disk-stalled")]] * 2
    brokers.metadata.set_disk_state(2)
    brokers.metadata.set_disk_state(3)
    assert reported() == [[], []]
