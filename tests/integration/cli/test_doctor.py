"""`flyq doctor` against a healthy broker, addresses without a broker, and unhealthy brokers."""

from __future__ import annotations

import io
import json
import socket
import threading
import time
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from flyq.cli.doctor.probes import probe
from flyq.client.admin.admin import Admin
from flyq.health.codes import CODES
from flyq.host import accelerator
from tests.support.brokers.admin_brokers import AdminBrokers
from tests.support.commands import Flyq
from tests.support.network.closed_port import CLOSED_ADDRESS
from tests.support.timeouts import HANG_SECONDS


def found_by(flyq: Flyq, *arguments: object, codes: tuple[int, ...] = (0, 10)) -> list[dict[str, str]]:
    done = flyq("doctor", *arguments, "--format", "json")
    assert done.code in codes, done.err
    document = json.loads(done.out)
    rows: list[dict[str, str]] = document["findings"]
    wrong = [row for row in rows if row["severity"] in ("error", "warning")]
    assert document["healthy"] == (not wrong)
    if done.code != 5:
        assert done.code == (10 if wrong else 0)
    for row in rows:
        assert row["code"] in CODES
        assert row["severity"] == "ok" or (row["advice"] and row["runbook"] == f"docs/runbook.md#{row['code']}")
    return rows


@contextmanager
def something_else(response: bytes) -> Iterator[str]:
    """A port that responds on every connection with these bytes, once it has received data."""
    with closing(socket.create_server(("127.0.0.1", 0))) as server:

        def serve() -> None:
            while True:
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                with connection:
                    connection.recv(4096)
                    connection.sendall(response)

        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)


# a test's machine may be slow, full, or all in memory
MACHINE = "slow-fsync,event-loop-lag,disk-full,filesystem,open-files"


@pytest.mark.slow
def test_a_healthy_broker(flyq: Flyq, address: str, topic: str) -> None:
    rows = found_by(flyq, "--ignore", MACHINE, codes=(0,))
    seen = {row["what"]: row for row in rows}
    assert seen[f"bootstrap {address}"]["severity"] == "ok"
    assert "reachable from here" in seen[f"broker 1 at {address}"]["seen"]
    assert "leads term" in seen["raft"]["seen"]
    assert {"cluster id", "versions", "partitions"} <= set(seen)
    shown = flyq("doctor").out.decode()
    assert "SEVERITY" in shown and "WHAT TO DO" in shown


@pytest.mark.slow
def test_a_group_that_is_far_behind(flyq: Flyq, topic: str) -> None:
    hours_ago = int(time.time() * 1000) - 2 * 3_600_000
    lines = b"".join(b'{"value": "%d", "timestamp": %d}\n' % (n, hours_ago) for n in range(3))
    assert flyq("produce", topic, "-p", 0, "-f", "json", stdin=lines).code == 0
    group = f"{topic}-slow"
    assert flyq("consume", topic, "-g", group, "-o", "start", "-n", 1).code == 0
    try:
        rows = found_by(flyq, "--ignore", MACHINE, codes=(10,))
    finally:
        assert flyq("admin", "groups", "delete", group, "-y").code == 0
    [row] = [row for row in rows if row["code"] == "consumer-lag"]
    assert row["severity"] == "warning" and f"{group} is 2 h 0 m behind in {topic}-0 (2 records)" in row["seen"]


def test_addresses_without_a_broker(flyq: Flyq, address: str) -> None:
    with something_else(b"HTTP/1.0 200 OK\r\n\r\nhello") as web, something_else(b"SSH-2.0-x\r\n") as other:
        rows = found_by(flyq, "-b", f"{address},{CLOSED_ADDRESS},{web},{other}", "--ignore", MACHINE, codes=(10,))
        wrong = {row["what"]: (row["severity"], row["code"]) for row in rows if row["severity"] in ("error", "warning")}
        assert wrong == {
            f"bootstrap {CLOSED_ADDRESS}": ("warning", "bootstrap-unreachable"),
            f"bootstrap {web}": ("error", "not-flyq"),
            f"bootstrap {other}": ("error", "not-flyq"),
        }
        assert found_by(flyq, "-b", f"{address},{web}", "--ignore", MACHINE + ",not-flyq", codes=(0,))


def test_no_broker_is_reachable(flyq: Flyq, tmp_path: Path) -> None:
    bundle = tmp_path / "out.zip"
    rows = found_by(flyq, "-b", CLOSED_ADDRESS, "--bundle", bundle, codes=(5,))
    assert [(row["severity"], row["code"]) for row in rows] == [
        ("error", "bootstrap-unreachable"),
        ("ok" if accelerator.ENABLED else "info", "accelerator"),
    ]
    assert "findings.json" in zipfile.ZipFile(bundle).namelist()


def test_a_port_that_is_silent(flyq: Flyq) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        where = f"127.0.0.1:{server.getsockname()[1]}"
        row, _accelerator = found_by(flyq, "-b", where, "--timeout", "300ms", codes=(5,))
    assert "no response within 0.3 s" in row["seen"]


def test_a_bundle(flyq: Flyq, topic: str, tmp_path: Path) -> None:
    assert flyq("produce", topic, "a-secret-record").code == 0
    bundle = tmp_path / "out.zip"
    done = flyq("doctor", "--bundle", bundle)
    assert done.code in (0, 10)
    assert "out.zip" in done.err
    with zipfile.ZipFile(io.BytesIO(bundle.read_bytes())) as archive:
        contents = {name: archive.read(name) for name in archive.namelist()}
    assert topic in contents["topics.json"].decode()
    assert b"flyq_build_info" in contents["metrics/broker-1.txt"]
    assert json.loads(contents["brokers.json"])["1"]["about"]["broker_id"] == 1
    assert not any(b"a-secret-record" in data for data in contents.values())
    done = flyq("doctor", "--bundle", tmp_path / "no" / "folder" / "out.zip")
    assert done.code == 1
    assert "folder" in done.err


def test_an_unknown_code_is_a_warning(flyq: Flyq) -> None:
    done = flyq("doctor", "--ignore", f"clok,{MACHINE}")
    assert done.code == 0
    assert "warning: --ignore: unknown finding 'clok'" in done.err and "did you mean 'clock'" in done.err


def test_strict_fails_on_advice_that_is_not_ignored(flyq: Flyq) -> None:
    rows = found_by(flyq, "--ignore", MACHINE, codes=(0,))
    advice = {row["code"] for row in rows if row["severity"] == "info"}
    for ignored, expected in ((advice - {"broker-loss"}, (10, False)), (advice, (0, True))):
        done = flyq("doctor", "--strict", "--ignore", ",".join([MACHINE, *ignored]), "--format", "json")
        assert (done.code, json.loads(done.out)["healthy"]) == expected


def test_doctor_usage_errors(flyq: Flyq) -> None:
    assert flyq("doctor", "-b", "http://x").code == 2


# -- fake brokers: older versions, which report nothing about themselves ----------------------------------


@pytest.fixture
def brokers() -> Iterator[AdminBrokers]:
    with AdminBrokers() as made:
        made.metadata.create("orders", 2)
        yield made


def look(flyq: Flyq, brokers: AdminBrokers, **options: Any) -> dict[str, str]:
    rows = found_by(flyq, "-b", brokers.address, **options)
    return {row["code"]: row["seen"] for row in rows if row["severity"] in ("error", "warning")}


@pytest.mark.slow
def test_a_broker_that_has_just_stopped_is_not_called_alive(
    flyq: Flyq, brokers: AdminBrokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe_cluster = Admin.describe_cluster

    async def fence_afterwards(admin: Admin) -> Any:
        described = await describe_cluster(admin)
        if not brokers.metadata.image.brokers[3].fenced:
            brokers.metadata.fence(3)
        return described

    monkeypatch.setattr(Admin, "describe_cluster", fence_afterwards)
    monkeypatch.setattr("flyq.cli.doctor.collector._QUICK_FAILURE_SECONDS", HANG_SECONDS)
    monkeypatch.setattr("flyq.cli.doctor.collector._FENCING_SECONDS", HANG_SECONDS)
    brokers.down(3)
    assert look(flyq, brokers, codes=(10,))["advertised-unreachable"].startswith("down, according to the cluster")


def test_a_broker_is_down(flyq: Flyq, brokers: AdminBrokers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.cli.doctor.collector._FENCING_SECONDS", 0)
    brokers.down(3)
    wrong = look(flyq, brokers, codes=(10,))
    assert {"advertised-unreachable", "broker-unreachable", "voter-missing"} <= set(wrong)
    brokers.metadata.fence(3)
    wrong = look(flyq, brokers, codes=(10,))
    assert "broker 3 is fenced" in wrong["under-replicated"]
    assert "fenced" in wrong["broker-fenced"]


def test_a_long_timeout_is_not_spent_on_a_fenced_broker(
    flyq: Flyq, brokers: AdminBrokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = {}

    def recording_probe(address: Any, seconds: float, expected: int | None = None, *args: Any, **options: Any) -> Any:
        waits[expected] = seconds
        return probe(address, seconds, expected, *args, **options)

    monkeypatch.setattr("flyq.cli.doctor.collector.probe", recording_probe)
    brokers.metadata.fence(3)
    found_by(flyq, "-b", brokers.address, "--timeout", "10m", codes=(10,))
    assert waits[3] < waits[None] == 600


def test_partitions_without_a_leader(flyq: Flyq, brokers: AdminBrokers) -> None:
    state = brokers.metadata.state("orders")
    for broker in (*state.isr[1:], state.isr[0]):
        brokers.metadata.fence(broker)
    wrong = look(flyq, brokers, codes=(10,))
    assert "orders-0" in wrong["leaderless"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "subject"),
    [
        ("flyq.cli.doctor.collector._PROBE_TIMEOUT_SECONDS", "broker 1"),
        ("flyq.client.admin.executor._BROKER_TIMEOUT_SECONDS", "raft"),
        ("flyq.cli.state.snapshot._READ_TIMEOUT_SECONDS", "lag of groups"),
    ],
)
def test_a_late_response_is_unknown_and_the_timeout_option_waits_for_it(
    flyq: Flyq, topic: str, monkeypatch: pytest.MonkeyPatch, limit: str, subject: str
) -> None:
    assert flyq("produce", topic, "-p", 0, stdin=b"a\nb\n").code == 0
    assert flyq("consume", topic, "-g", topic, "-o", "earliest", "-n", 1).code == 0
    monkeypatch.setattr(limit, 0.0)
    monkeypatch.setattr("flyq.client.cluster.cluster._WAIT_PER_CONNECT_TIME", 0)
    rows = found_by(flyq, "--ignore", MACHINE, codes=(10,))
    assert not [row for row in rows if row["severity"] == "error"]
    [row] = [row for row in rows if row["what"] == subject and row["severity"] == "warning"]
    assert row["seen"].startswith(("unknown: ", "could not be checked: "))
    found_by(flyq, "--ignore", MACHINE, "--timeout", "1m", codes=(0,))
