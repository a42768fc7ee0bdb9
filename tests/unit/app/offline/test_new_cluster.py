"""The files that `cluster init` writes, and the arguments that it rejects."""

from __future__ import annotations

import datetime
import stat
from pathlib import Path

import pytest

from flyq.app.broker import Broker
from flyq.app.config import load_config, load_settings
from flyq.app.offline.new_cluster import Plan, check_no_existing_files, make_plan, parse_broker, write_cluster
from flyq.app.peers import peer_setup
from flyq.broker.lifecycle import BrokerCore
from flyq.gateway.protocol import GatewayCounts
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError, FlyqError, StorageFailed, UsageError
from flyq.raft.store.member_store import MemberStore
from flyq.security.authn.scram import verify_password
from flyq.security.authn.verifier import read_verifier

LOCAL = ["1@127.0.0.1:7171:7172:7173", "2@127.0.0.1:7271:7272:7273", "3@127.0.0.1:7371:7372:7373"]
NOW = datetime.datetime.now(datetime.UTC)


def make_cluster(tmp_path: Path, plan: Plan) -> Path:
    directory = tmp_path / "cluster"
    write_cluster(OsFileSystem(), str(directory), plan, NOW)
    return directory


def test_ports_have_defaults() -> None:
    broker = parse_broker("1@h")
    assert (broker.client, str(broker.member)) == ("h:7171", "1@h:7172:7173")
    assert parse_broker("1@[::1]:5").client == "[::1]:5"


@pytest.mark.parametrize(
    ("brokers", "expected"),
    [
        ("1@a 2@b 3@c", [(7171, 7172, 7173)] * 3),
        ("1@a 2@a 3@a", [(7171, 7172, 7173), (7271, 7272, 7273), (7371, 7372, 7373)]),
        ("1@a:1:2:3 2@a 3@b", [(1, 2, 3), (7171, 7172, 7173), (7171, 7172, 7173)]),
        ("1@a 2@a:1:2:7173 3@a:4", [(7271, 7272, 7273), (1, 2, 7173), (4, 7372, 7373)]),
        ("1@a:1 2@a:7171:2:3 3@b:4:5", [(1, 7172, 7173), (7171, 2, 3), (4, 5, 7173)]),
    ],
)
def test_omitted_ports_are_the_first_that_are_free_on_the_host(brokers: str, expected: list[tuple[int, ...]]) -> None:
    plan = make_plan(brokers.split())
    assert [(it.client_port, it.member.port, it.member.raft_port) for it in plan.brokers] == expected


def test_leading_zeros_do_not_change_a_port() -> None:
    assert parse_broker("1@h:0007171").client == "h:7171"


@pytest.mark.parametrize("text", ["", "1", "@h", "1@", "x@h", "1@h:0", "1@h:70000", "1@h:1:2:3:4", "1@h:1:0", "1@[::1"])
def test_an_invalid_broker_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_broker(text)


@pytest.mark.parametrize(
    ("brokers", "cluster_id", "expected_message"),
    [
        ([], "", "no brokers are given"),
        (["1@127.0.0.1", "2@127.0.0.2"], "", "a cluster must have 1, 3 or 5 brokers"),
        ([*LOCAL[:2], LOCAL[0]], "", "given twice"),
        ([*LOCAL[:2], "3@127.0.0.1:1:7172:2"], "", "is both the peer port of broker 1"),
        (["1@127.0.0.1:7172"], "", "127.0.0.1:7172 is given twice"),
        ([*LOCAL[:2], "3@127.0.0.1:7171:1:2"], "", "127.0.0.1:7171 is given twice"),
        ([*LOCAL[:2], "3@127.0.0.1:7172:1:2"], "", "127.0.0.1:7172 is given twice"),
        (LOCAL, "a b", "cannot be used"),
    ],
)
def test_an_invalid_cluster_is_refused(brokers: list[str], cluster_id: str, expected_message: str) -> None:
    with pytest.raises((UsageError, ConfigError)) as caught:
        make_plan(brokers, cluster_id)
    assert expected_message in caught.value.message


def test_disabling_security_on_a_reachable_address_must_be_explicit() -> None:
    with pytest.raises(UsageError, match="pass --insecure"):
        make_plan(["1@example.org"], security=False)
    assert not make_plan(["1@example.org"], security=False, insecure=True).security


def test_each_broker_gets_only_its_own_files(tmp_path: Path) -> None:
    plan = make_plan(LOCAL, "blue")
    directory = make_cluster(tmp_path, plan)
    assert sorted(p.name for p in directory.iterdir()) == [
        "1",
        "2",
        "3",
        "authority.key",
        "authority.pem",
        "client.toml",
    ]
    for broker_id in (1, 2, 3):
        broker_directory = directory / str(broker_id)
        names = sorted(p.name for p in broker_directory.iterdir())
        assert names == ["authority.pem", "data", "first-user", "flyq.toml", "node.key", "node.pem"]
        config, _ = load_config(str(broker_directory / "flyq.toml"), {}, {})
        assert config.broker.id == broker_id
        assert config.broker.data_dir == str(broker_directory / "data")
        setup = peer_setup(config, OsFileSystem(), SystemClock())
        assert setup is not None and setup.tls is not None
        assert setup.voters == (1, 2, 3)
        boot = MemberStore(OsFileSystem(), str(broker_directory / "data/raft"), "blue", broker_id).load_member()
        assert boot.full_member and boot.term == 0
    for key in (
        directory / "authority.key",
        directory / "1/node.key",
        directory / "1/first-user",
        directory / "client.toml",
    ):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
    client = load_settings(str(directory / "client.toml"), {}, {}).section("client")
    user, credential = read_verifier((directory / "2/first-user").read_text())
    assert (client.user, client.authority) == (user, str(directory / "authority.pem"))
    assert verify_password([credential], b"", user, client.password)
    assert client.password not in "".join(p.read_text() for p in (directory / "2").iterdir() if p.is_file())
    assert client.bootstrap_servers == "127.0.0.1:7171,127.0.0.1:7271,127.0.0.1:7371"


def test_the_directory_of_a_broker_can_be_moved(tmp_path: Path) -> None:
    moved = make_cluster(tmp_path, make_plan(LOCAL)).joinpath("2").rename(tmp_path / "elsewhere")
    config, _ = load_config(str(moved / "flyq.toml"), {}, {})
    assert peer_setup(config, OsFileSystem(), SystemClock()) is not None
    assert config.broker.data_dir == str(moved / "data")


def test_plaintext_is_configured_on_request(tmp_path: Path) -> None:
    brokers = [f"{n}@10.0.0.{n}" for n in (1, 2, 3)]
    directory = make_cluster(tmp_path, make_plan(brokers, peer_tls=False, security=False, insecure=True))
    config, _ = load_config(str(directory / "1/flyq.toml"), {}, {})
    assert (config.listen.insecure, config.peer.tls, config.peer.insecure) == (True, False, True)
    assert not (directory / "1/node.key").exists() and not (directory / "1/first-user").exists()
    client = load_settings(str(directory / "client.toml"), {}, {}).section("client")
    assert (client.user, client.authority) == ("", "")


@pytest.mark.parametrize(
    ("host", "peer_tls", "expected_warnings"), [("10.0.0", False, 1), ("127.0.0", False, 0), ("10.0.0", True, 0)]
)
async def test_health_pages_warn_of_unauthenticated_peers(
    tmp_path: Path, host: str, peer_tls: bool, expected_warnings: int
) -> None:
    """Client authentication is useless if the peer ports accept unauthenticated connections."""
    directory = make_cluster(tmp_path, make_plan([f"{n}@{host}.{n}" for n in (1, 2, 3)], peer_tls=peer_tls))
    config, _ = load_config(str(directory / "1/flyq.toml"), {}, {})
    fs, clock = OsFileSystem(), SystemClock()
    core = BrokerCore(fs, clock, Broker(config)._settings(peer_setup(config, fs, clock), GatewayCounts()))
    assert sum("peer.insecure" in warning for warning in core.facts().warnings) == expected_warnings


def test_nothing_is_ever_overwritten(tmp_path: Path) -> None:
    directory = make_cluster(tmp_path, make_plan(LOCAL, "blue"))
    before = {p: p.read_bytes() for p in directory.rglob("*") if p.is_file()}
    with pytest.raises(UsageError, match=r"authority\.pem, authority\.key, client\.toml, 1, 2, 3; nothing was changed"):
        make_cluster(tmp_path, make_plan(LOCAL, "green"))
    assert {p: p.read_bytes() for p in directory.rglob("*") if p.is_file()} == before
    with pytest.raises(UsageError):
        check_no_existing_files(OsFileSystem(), str(directory), make_plan(["9@127.0.0.1"]))


class FailingFileSystem(OsFileSystem):
    """The disk fails at one rename."""

    def __init__(self, after: int) -> None:
        self.left = after

    def rename(self, source: str, target: str) -> None:
        self.left -= 1
        if self.left == 0:
            raise OSError(5, "Input/output error", source)
        super().rename(source, target)


@pytest.mark.parametrize("after", [1, 4, 10, 14, 16, 18, 20, 22])
def test_a_failed_attempt_leaves_no_cluster_and_a_retry_names_any_leftovers(tmp_path: Path, after: int) -> None:
    directory = tmp_path / "cluster"
    with pytest.raises(StorageFailed, match="the cluster was not created"):
        write_cluster(FailingFileSystem(after), str(directory), make_plan(LOCAL), NOW)
    assert not (directory / "client.toml").exists()
    shown = [p.name for p in directory.iterdir() if p.name != ".new-cluster"]
    try:
        write_cluster(OsFileSystem(), str(directory), make_plan(LOCAL), NOW)
    except FlyqError as error:
        assert shown and all(name in error.message for name in shown)
    else:
        assert not shown
        assert sorted(p.name for p in directory.iterdir())[-1] == "client.toml"
