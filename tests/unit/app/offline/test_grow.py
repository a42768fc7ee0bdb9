"""`cluster grow` on files: refusals, and an interruption at every step. Also the check of the voter list."""

from __future__ import annotations

import datetime
import itertools
import os
import shutil
from pathlib import Path

import pytest

from flyq.app.config import load_config
from flyq.app.offline.grow import Growth
from flyq.app.offline.new_broker import ConfigFile
from flyq.app.offline.new_cluster import make_plan, parse_broker, write_cluster
from flyq.app.peers import PeerCertificateCheck
from flyq.broker.cluster.voter_check import VoterCheck, stored_image
from flyq.broker.directory_lock import record_first_start
from flyq.host import os_filesystem
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import AddBroker, SetFeatureLevel, encode_command
from flyq.model.errors import ConfigError, CorruptState, DataFolderLocked, UsageError
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import AppendGroup, StoreTerm
from flyq.raft.store.marker import Marker, encode_marker
from flyq.raft.store.member_store import MemberStore
from flyq.raft.store.store import StandaloneStore, check_mode, mark_standalone
from flyq.raft.store.term_file import TermVote, encode_term
from flyq.storage.datadir.directory import write_directory_meta
from flyq.storage.datadir.voters import VoterSet, check_not_growing, read_voters, write_voters
from tests.support.metadata_cluster import MetadataCluster

FS = os_filesystem.OsFileSystem()
NOW = datetime.datetime.now(datetime.UTC)


class Interrupted(BaseException):
    pass


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os_filesystem, "_flush", lambda *_: None)


def address(broker: int) -> str:
    return f"{broker}@127.0.0.1:{broker}001:{broker}002:{broker}003"


def stopped_cluster(root: Path, voters: int, *, standalone: bool = False, observer: bool = False) -> None:
    """Write the directories of brokers that have run: a snapshot, and one more topic in the journal."""
    ids, metadata = list(range(1, voters + 1)), MetadataCluster(0)
    for broker in ids:
        metadata.register(broker, level=5)
    if standalone:
        (root / "1/data").mkdir(parents=True)
        (root / "1/flyq.toml").write_text('[broker]\ndata_dir = "data"\n[log]\nretention_ms = "30d"\n')
        mark_standalone(FS, f"{root}/1/data")
    else:
        write_cluster(FS, str(root), make_plan([*map(address, ids)], "c", security=False, peer_tls=not observer), NOW)
    if observer:
        metadata.do(SetFeatureLevel(5))
        metadata.do(AddBroker(4))
        metadata.register(4, level=5)
        MemberStore(FS, f"{root}/4/data/raft", "c", 4).initialise()
        text = (root / "1/flyq.toml").read_text().replace("= 1", "= 4")
        (root / "4/flyq.toml").write_text(text.replace("[cluster]", '[cluster]\nobserver = "4@127.0.0.1:4002:4003"'))
        ids.append(4)
    snapshot = metadata.index, 1, metadata.machine.snapshot()
    metadata.create()
    entries = tuple(Entry(at, 1, KIND_COMMAND, encode_command(each)) for at, each in enumerate(metadata.proposed, 1))
    for broker in ids:
        write_directory_meta(FS, f"{root}/{broker}/data", "c", broker)
        store = (StandaloneStore if standalone else MemberStore)(FS, f"{root}/{broker}/data/raft", "c", broker)
        if standalone:
            store.load(create=True)
        else:
            store.load_member()
            store.execute(StoreTerm(1, 0, 1, 1))
        store.execute(AppendGroup(2, 0, entries))
        store.save_snapshot(*snapshot)
        store.close()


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


def contents(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file() and "lock" not in path.name}


def grow_until(step: int, root: Path, ids: list[int]) -> bool:
    """Interrupt at one flush, rename or deletion. Return whether the command finished first."""
    count = itertools.count()

    def interrupting(function):
        def call(*arguments, **options):
            if next(count) >= step:
                raise Interrupted
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((os_filesystem, "_flush"), (os, "rename"), (os, "replace"), (os, "unlink")):
            patch.setattr(owner, name, interrupting(getattr(owner, name)))
        try:
            grow(root, ids)
        except Interrupted:
            return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize(("voters", "options"), [(1, {"standalone": True}), (1, {}), (3, {"observer": True})])
def test_an_interruption_at_any_step_is_safe_and_can_be_resumed(tmp_path: Path, voters: int, options: dict) -> None:
    stopped_cluster(tmp_path / "original", voters, **options)
    ids, root = list(range(1, voters + 3)), tmp_path / "copy"
    for step in itertools.count():
        shutil.copytree(tmp_path / "original", root)
        finished = grow_until(step, root, ids)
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
