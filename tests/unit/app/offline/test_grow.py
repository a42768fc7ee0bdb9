"""`cluster grow` on files: refusals, and an interruption at every step. Also the check of the voter list."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

import pytest

from flyq.app.config import load_config
from flyq.app.offline.config_file import ConfigFile
from flyq.app.offline.grow import Growth
from flyq.app.offline.new_cluster import parse_broker
from flyq.app.peers import PeerCertificateCheck
from flyq.broker.cluster.voter_check import VoterCheck, stored_image
from flyq.broker.directory_lock import record_first_start
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import BrokerEndpoint, RegisterBroker
from flyq.model.errors import ConfigError, CorruptState, DataFolderLocked, UsageError
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.raft.machine_types import StoreTerm
from flyq.raft.store.marker import Marker, encode_marker
from flyq.raft.store.member_store import MemberStore
from flyq.raft.store.store import check_mode
from flyq.raft.store.term_file import TermVote, encode_term
from flyq.storage.datadir.directory import write_directory_meta
from flyq.storage.datadir.voters import VoterSet, check_not_growing, read_voters, write_voters
from tests.support.brokers.stopped_brokers import FS, NOW, address, contents, run_until, stopped_cluster
from tests.support.ownership import GROUP, USER, give_away, needs_root, owners


def grow(root: Path, ids: list[int], *paths: Path, dry_run: bool = False) -> list[str]:
    growth = Growth(FS, [parse_broker(address(broker)) for broker in ids], str(root), NOW)
    return [result.action for result in growth.run([*map(str, paths)], dry_run=dry_run)]


def voting(root: Path) -> dict[int, int]:
    """The number of voters that each broker would start with, if it would start and vote."""
    found = {}
    for path in root.glob("?/flyq.toml"):
        config, _ = load_config(str(path), {}, {})
        broker, data = config.broker.id, config.broker.data_dir
        voters = config.cluster.members() or [broker]
        try:
            check_not_growing(FS, data)
            check_mode(FS, data, standalone=not config.cluster.brokers)
            VoterCheck(FS, data, "c", broker, voters).check_directory()
        except ConfigError:
            continue
        if broker in voters and FS.exists(f"{data}/raft/marker"):
            assert stored_image(FS, f"{data}/raft", "c").topics == ("orders",)
            found[broker] = len(voters)
    return found


@pytest.mark.heavy
@pytest.mark.parametrize(("voters", "options"), [(1, {"standalone": True}), (1, {}), (3, {"observer": True})])
def test_an_interruption_at_any_step_is_safe_and_can_be_resumed(tmp_path: Path, voters: int, options: dict) -> None:
    stopped_cluster(tmp_path / "original", voters, **options)
    ids, root = list(range(1, voters + 3)), tmp_path / "copy"
    for step in itertools.count():
        shutil.copytree(tmp_path / "original", root)
        finished = run_until(step, lambda: grow(root, ids))
        assert set(voting(root).values()) <= {voters}, f"the founders have changed after step {step}"
        grow(root, ids)
        assert voting(root) == dict.fromkeys(ids[:voters], voters), step
        assert len({path.read_bytes() for path in root.rglob("*authority.pem")}) == 1
        for broker in ids:
            config, _ = load_config(f"{root}/{broker}/flyq.toml", {}, {})
            assert bool(config.cluster.observer) == (broker > voters)
            assert read_voters(FS, config.broker.data_dir) == VoterSet(tuple(ids[:voters]), wanted=tuple(ids))
        PeerCertificateCheck(load_config(f"{root}/1/flyq.toml", {}, {})[0], FS, SystemClock()).check()
        if finished:
            break
        shutil.rmtree(root)
    assert step > 30


def test_a_log_that_an_older_release_copied_is_new_until_its_broker_votes(tmp_path: Path) -> None:
    def starts_as_new(broker: int, then: StoreTerm | None = None) -> bool:
        record_first_start(FS, f"{tmp_path}/{broker}/data", "c", broker)
        write_directory_meta(FS, f"{tmp_path}/{broker}/data", "c", broker)
        store = MemberStore(FS, f"{tmp_path}/{broker}/data/raft", "c", broker)
        new = store.load_member().is_new_node
        if then is not None:
            store.execute(then)
        store.close()
        return new

    stopped_cluster(tmp_path, 1)
    for broker in (2, 3):
        copy = Path(shutil.copytree(tmp_path / "1/data/raft", tmp_path / f"{broker}/data/raft"))
        (copy / "term").write_bytes(encode_term("c", broker, TermVote(1, 1)))
        (copy / "marker").write_bytes(encode_marker(Marker("c", broker)))
    assert [starts_as_new(broker) for broker in (1, 2, 3)] == [False, True, True]
    assert starts_as_new(2, then=StoreTerm(1, 0, 2, 1))
    assert not starts_as_new(2)


def test_a_finished_run_does_not_create_a_voter_twice(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    assert grow(tmp_path, [1, 2, 3]) == ["converted", "created", "created"]
    assert 'retention_ms = "30d"' in (tmp_path / "2/flyq.toml").read_text()
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*.key")} == {0o600}
    shutil.rmtree(tmp_path / "2")
    before = contents(tmp_path)
    assert grow(tmp_path, [1, 2, 3]) == ["unchanged", "elsewhere", "unchanged"]
    assert contents(tmp_path) == before


def test_an_older_release_must_finish_its_own_conversion(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1)
    write_voters(FS, f"{tmp_path}/1/data", VoterSet((1, 2, 3), growing_from=(1,)))
    before = contents(tmp_path)
    with pytest.raises(UsageError, match="an older release has partly converted"):
        grow(tmp_path, [2, 3])
    assert contents(tmp_path) == before and not voting(tmp_path)


def test_an_older_release_must_convert_the_remaining_brokers(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3)
    write_voters(FS, f"{tmp_path}/1/data", VoterSet((1, 2, 3, 4, 5)))
    file = ConfigFile.read(f"{tmp_path}/1/flyq.toml")
    members = [str(parse_broker(address(broker)).member) for broker in range(1, 6)]
    grown = ConfigFile(file.path, file.values | {"cluster.brokers": members, "cluster.grown": True})
    Path(file.path).write_bytes(grown.encode())
    before = contents(tmp_path)
    with pytest.raises(UsageError, match="converted only some brokers"):
        grow(tmp_path, [4, 5])
    assert contents(tmp_path) == before


def test_a_data_directory_without_a_configuration(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    for action in ("converted", "unchanged"):
        assert grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/data")[0] == action
    assert voting(tmp_path / "new") == {1: 1}


def test_refusals_and_dry_runs_change_nothing(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3)
    (tmp_path / "6").mkdir()
    before = contents(tmp_path)
    assert grow(tmp_path, [4, 5], dry_run=True) == ["converted"] * 3 + ["created"] * 2
    for ids, reason in (([4], "not from 3 to 4"), ([2, 3], "are already"), ([4, 4], "twice"), ([4, 6], "exists")):
        with pytest.raises(UsageError, match=reason):
            grow(tmp_path, ids)
    lock = FS.lock_directory(f"{tmp_path}/3/data")
    with pytest.raises(DataFolderLocked):
        grow(tmp_path, [4, 5])
    lock.release()
    assert contents(tmp_path) == before
    (tmp_path / "3/data/raft/term").write_bytes(b"damaged")
    with pytest.raises(CorruptState):
        grow(tmp_path, [4, 5])
    (tmp_path / "3/data/raft/marker").unlink()
    with pytest.raises(UsageError, match="has not joined"):
        grow(tmp_path, [4, 5])
    assert voting(tmp_path) == {1: 3, 2: 3}


@pytest.mark.parametrize("recorded", [True, False])
@pytest.mark.parametrize(("size", "edited"), [(1, "123"), (3, "12345"), (3, "1"), (3, "124"), (5, "123")])
def test_an_edited_voter_list_is_refused(tmp_path: Path, size: int, edited: str, recorded: bool) -> None:
    stopped_cluster(tmp_path, size)
    data = tmp_path / "1/data"
    if not recorded:
        (data / "voters").unlink()
    assert voting(tmp_path)[1] == size
    check = VoterCheck(FS, str(data), "c", 1, map(int, edited))
    with pytest.raises(ConfigError, match="Editing the list can lose data"):
        check.check_directory()
    (data / "accept-voters").touch()
    if recorded:
        with pytest.raises(ConfigError):
            check.check_directory()
    else:
        check.check_directory()
        check.store()
        assert (data / "voters").exists() and not (data / "accept-voters").exists()


@pytest.mark.parametrize("standalone", [False, True])
def test_the_client_settings_list_all_brokers(tmp_path: Path, standalone: bool) -> None:
    stopped_cluster(tmp_path, 1, standalone=standalone)
    path, first = tmp_path / "client.toml", ConfigFile.read(f"{tmp_path}/1/flyq.toml").config().listen.port
    if not standalone:
        path.write_text('[client]\nbootstrap_servers = ["proxy:1", "127.0.0.1:1001"]\npassword = "kept"')
    for _ in range(2):
        Growth(FS, [parse_broker(address(broker)) for broker in (1, 2, 3)], str(tmp_path), NOW).run()
    values, servers = ConfigFile.read(str(path)).values, f"127.0.0.1:{first},127.0.0.1:2001,127.0.0.1:3001"
    assert list(values.values()) == ([servers] if standalone else [f"proxy:1,{servers}", "kept"])
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_standalone_broker_keeps_files_that_have_the_usual_names(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    (tmp_path / "1/node.key").write_text("in use")
    grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/flyq.toml")
    assert (tmp_path / "1/node.key").read_text() == "in use"
    for path in (tmp_path / "1/flyq.toml", tmp_path / "new/1/flyq.toml"):
        config = load_config(str(path), {}, {})[0]
        assert (config.peer.key, config.broker.data_dir) == (f"{path.parent}/peer.key", f"{tmp_path}/1/data")
        PeerCertificateCheck(config, FS, SystemClock()).check()
    both = grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/flyq.toml", tmp_path / "new/1/flyq.toml")
    assert both == ["unchanged", "elsewhere", "elsewhere"]


@needs_root
def test_root_leaves_the_data_and_the_key_to_their_owner(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    give_away(tmp_path / "1/data")
    grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/flyq.toml")
    assert owners(tmp_path / "1/data") == owners(tmp_path / "1/node.key") == {(USER, GROUP)}


def kafka_broker(root: Path) -> None:
    """Write a standalone broker that last ran with two Kafka listeners."""
    ports = {"client": 7171, "kafka": 9093, "kafka-inner": 29092}
    endpoints = {name: BrokerEndpoint("localhost", port) for name, port in ports.items()}
    command = RegisterBroker(
        1, 2, bytes([1]) * 8, endpoints, tried=[(n, bytes([1]) * 8) for n in (1, 2)], level=HIGHEST_LEVEL
    )
    stopped_cluster(root, 1, standalone=True, prepare=lambda metadata: metadata.do(command))


def test_a_broker_without_a_file_keeps_the_settings_of_its_variables(tmp_path: Path) -> None:
    kafka_broker(tmp_path)
    env = {
        "KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://localhost:9093,INNER://kafka:29092",
        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "INNER:PLAINTEXT",
        "KAFKA_LOG_RETENTION_HOURS": "1000",
    }
    growth = Growth(FS, [parse_broker(address(broker)) for broker in (1, 2, 3)], f"{tmp_path}/new", NOW, env=env)
    configs = [ConfigFile.read(result.config).config() for result in growth.run([f"{tmp_path}/1/data"])]
    assert [config.kafka.port for config in configs if config.kafka.enabled] == [9093, 9094, 9095]
    assert {config.log.retention_ms for config in configs} == {1000 * 3_600_000}
    assert configs[0].listeners["inner"].kafka_advertise == "kafka:29092"
    assert growth.warnings == ["broker 1 has [listeners.inner]; add the same to the new brokers"]


@pytest.mark.parametrize(("source", "kept"), [("data", True), ("flyq.toml", False)])
def test_a_registered_listener_is_kept_or_reported(tmp_path: Path, source: str, kept: bool) -> None:
    kafka_broker(tmp_path)
    growth = Growth(FS, [parse_broker(address(broker)) for broker in (1, 2, 3)], f"{tmp_path}/new", NOW)
    configs = [ConfigFile.read(result.config).config() for result in growth.run([f"{tmp_path}/1/{source}"])]
    assert [config.kafka.enabled for config in configs] == [kept] * 3
    assert ["set kafka.enabled" in warning for warning in growth.warnings] == ([False] if kept else [True, False])
    assert "add [listeners.inner]" in growth.warnings[-1]


def test_the_copy_in_the_directory_has_no_client_secret(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    with (tmp_path / "1/flyq.toml").open("a") as file:
        file.write('[client]\nuser = "ann"\npassword = "secret"\n')
    grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/flyq.toml")
    assert "secret" in (tmp_path / "1/flyq.toml").read_text()
    assert '"secret"' not in (tmp_path / "new/1/flyq.toml").read_text()


@needs_root
def test_root_gives_a_configuration_that_it_creates_to_the_datas_owner(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    give_away(tmp_path / "1/data")
    grow(tmp_path / "new", [1, 2, 3], tmp_path / "1/data")
    assert owners(tmp_path / "new/1/flyq.toml") == {(USER, GROUP)}
