"""A cluster node's Raft directory: writes, crashes at every step and startup checks (RF2 to RF5, RF18)."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable

import pytest

from flyq.model.errors import CorruptState, FlyqError, ForeignFolder, InvalidRequest, StorageFailed, StorageFull
from flyq.raft.journal_format import KIND_COMMAND, Entry, scan
from flyq.raft.machine_types import (
    AppendGroup,
    InstallSnapshot,
    LoadedState,
    NoteCommit,
    SaveSnapshot,
    SetMemberMarker,
    SnapshotData,
    Step,
    StoreTerm,
    Truncate,
)
from flyq.raft.store.member_store import ACCEPT_LOSS_FILE, MemberStore
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/raft"


def new(fs: SimFileSystem, cluster: str = "c", node: int = 1) -> MemberStore:
    return MemberStore(fs, DIRECTORY, cluster, node, random_bytes=random.Random(fs.operations).randbytes)


def opened(fs: SimFileSystem) -> tuple[MemberStore, LoadedState]:
    store = new(fs)
    return store, store.load_member()


def entries(first: int, last: int, term: int = 1) -> tuple[Entry, ...]:
    return tuple(Entry(i, term, KIND_COMMAND, b"%d/%d" % (i, term)) for i in range(first, last + 1))


def append(first: int, last: int, term: int = 1) -> AppendGroup:
    return AppendGroup(0, 0, entries(first, last, term))


def initialised() -> SimFileSystem:
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    new(fs).initialise()
    return fs


HISTORY: list[Step] = [
    StoreTerm(1, 0, 1, 1),
    append(1, 4),
    NoteCommit(2, 0, 2),
    StoreTerm(3, 0, 2, None),
    Truncate(4, 1, 4),
    append(4, 6, 2),
    SaveSnapshot(5, 1, SnapshotData(3, 1, b"state of 3")),
    NoteCommit(6, 1, 5),
    append(7, 7, 2),
    InstallSnapshot(7, 2, SnapshotData(20, 3, b"state of 20")),
    append(21, 22, 3),
    StoreTerm(8, 2, 4, 0),
]


def filled(steps: int = len(HISTORY)) -> SimFileSystem:
    fs = initialised()
    store, _ = opened(fs)
    for step in HISTORY[:steps]:
        store.execute(step)
    return fs


def image(boot: LoadedState) -> tuple[object, ...]:
    return (boot.term, boot.vote, boot.snapshot, boot.entries)


# -- what comes back ------------------------------------------------------------------------------------------------


def test_a_new_member_is_full_and_empty() -> None:
    assert opened(initialised())[1] == LoadedState(is_new_node=True)


def test_cluster_init_is_done_once() -> None:
    fs = initialised()
    with pytest.raises(InvalidRequest, match="already belongs to a cluster"):
        new(fs).initialise()


def test_cluster_init_can_be_repeated_after_a_kill_at_any_step() -> None:
    for n in range(1, 40):
        fs = SimFileSystem(n)
        fs.make_dirs("/data")
        fs.crash_at(n)
        try:
            new(fs).initialise()
        except SimulatedCrash:
            fs.crash()
        fs.crash_at(None)
        if not fs.exists(f"{DIRECTORY}/marker"):
            new(fs).initialise()
        assert opened(fs)[1] == LoadedState(is_new_node=True)


@pytest.mark.parametrize("power", [True, False])
@pytest.mark.parametrize("steps", range(1, len(HISTORY) + 1))
def test_every_step_is_durable_when_it_returns(steps: int, power: bool) -> None:
    fs = filled(steps)
    expected = {
        1: (1, 1, None, ()),
        2: (1, 1, None, entries(1, 4)),
        4: (2, None, None, entries(1, 4)),
        5: (2, None, None, entries(1, 3)),
        6: (2, None, None, entries(1, 3) + entries(4, 6, 2)),
        7: (2, None, SnapshotData(3, 1, b"state of 3"), entries(4, 6, 2)),
        9: (2, None, SnapshotData(3, 1, b"state of 3"), entries(4, 7, 2)),
        10: (2, None, SnapshotData(20, 3, b"state of 20"), ()),
        11: (2, None, SnapshotData(20, 3, b"state of 20"), entries(21, 22, 3)),
        12: (4, 0, SnapshotData(20, 3, b"state of 20"), entries(21, 22, 3)),
    }
    if power:
        fs.crash("lose")
    else:
        fs.kill()
    _, boot = opened(fs)
    assert image(boot) == expected.get(steps, expected[max(k for k in expected if k <= steps)])
    assert boot.full_member


@pytest.mark.parametrize("power", [True, False])
def test_a_crash_at_any_operation_leaves_the_state_before_or_after_the_step(power: bool) -> None:
    """Kill at each step of sync, truncation, rewrite, snapshot, term."""
    crashes = 0
    for done in range(len(HISTORY)):
        before = image(opened(filled(done))[1])
        after = image(opened(filled(done + 1))[1])
        for n in range(1, 40):
            fs = filled(done)
            store, _ = opened(fs)
            fs.crash_at(n)
            try:
                store.execute(HISTORY[done])
            except SimulatedCrash:
                crashes += 1
            else:
                fs.crash_at(None)
                break
            if power:
                fs.crash()
            else:
                fs.kill()
            found = image(opened(fs)[1])
            whole = found in (before, after)
            torn = isinstance(HISTORY[done], AppendGroup) and found[:3] == before[:3]
            assert whole or torn, (HISTORY[done], n)
            if not power:
                fs.crash("lose")
                assert image(opened(fs)[1]) == found, "RF3a: what a start has shown stays"
    assert crashes > 40


def test_a_crash_during_a_start_changes_nothing() -> None:
    for n in range(1, 60):
        fs = filled()
        fs.crash_at(n)
        try:
            opened(fs)
        except SimulatedCrash:
            fs.crash()
        else:
            break
        assert image(opened(fs)[1]) == image(opened(filled())[1])
    assert n > 10


def test_page_cache_data_left_by_a_kill_counts_only_once_synced() -> None:
    """RF3a: kill in the middle of a group, start, power cut: what the start has shown is still there."""
    for n in range(1, 5):
        fs = filled(2)
        store, _ = opened(fs)
        fs.crash_at(n)
        with pytest.raises(SimulatedCrash):
            store.execute(append(5, 9))
            raise SimulatedCrash
        fs.kill()
        _, boot = opened(fs)
        fs.crash("lose")
        assert opened(fs)[1].entries == boot.entries


def test_a_torn_group_after_a_truncation_leaves_nothing_old_behind_it() -> None:
    """RF3b."""
    for seed in range(40):
        fs = filled(2)
        store, _ = opened(fs)
        store.execute(Truncate(0, 1, 3))
        assert fs.unsynced(f"{DIRECTORY}/journal") == 0, "durable before the next group is written"
        twin = fs.fork(seed)
        store = new(twin)
        store.load_member()
        twin.crash_at(seed % 3 + 1)
        try:
            store.execute(append(3, 3, 2))
        except SimulatedCrash:
            twin.crash()
        twin.crash_at(None)
        found = opened(twin)[1].entries
        assert found in (entries(1, 2), entries(1, 2) + entries(3, 3, 2))


def test_a_rewritten_journal_is_no_last_group() -> None:
    """RF3c: damage in it is damage, not a torn tail."""
    fs = filled(7)
    path = f"{DIRECTORY}/journal"
    for at in range(fs.file_size(path)):
        twin = fs.fork(at)
        twin.flip_bit(path, at)
        try:
            assert opened(twin)[1].entries == entries(4, 6, 2), at
        except CorruptState:
            continue


# -- refusals -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["journal", "term", "snapshot"])
def test_a_missing_file_is_refused_with_advice(name: str) -> None:
    fs = filled(9)
    fs.unlink(f"{DIRECTORY}/{name}")
    before = fs.all_files()
    with pytest.raises(CorruptState, match=rf"{DIRECTORY}/{name} is missing.*move /data/raft away"):
        opened(fs)
    assert fs.all_files() == before


@pytest.mark.parametrize("name", ["journal", "term", "snapshot", "marker"])
def test_a_flip_of_any_byte_is_refused_or_harmless(name: str) -> None:
    fs = filled(9)
    good = image(opened(fs.fork(0))[1])
    path = f"{DIRECTORY}/{name}"
    refused = 0
    for at in range(scan(fs.read_bytes(path), path).end if name == "journal" else fs.file_size(path)):
        twin = fs.fork(at)
        twin.flip_bit(path, at)
        try:
            _, boot = opened(twin)
        except CorruptState as error:
            assert path in error.message
            assert "move /data/raft away" in error.message or "start the version" in error.message
            refused += 1
        else:
            # the last group is indistinguishable from a torn tail; the hint confirms the committed entries
            assert name == "journal" and image(boot)[:3] == good[:3]
            assert boot.entries[:2] == entries(4, 5, 2)
    assert refused >= 25


@pytest.mark.parametrize("damage", ["zeros", "cut", "garbage"])
def test_a_lost_end_is_noticed_by_the_hint(damage: str) -> None:
    fs = filled(9)
    path = f"{DIRECTORY}/journal"
    at = scan(fs.read_bytes(path), path).end - 150
    if damage == "cut":
        fs.open_append(path).truncate(at)
    else:
        fs.overwrite(path, at, bytes(150) if damage == "zeros" else random.Random(1).randbytes(150))
    with pytest.raises(CorruptState, match=r"journal .*move /data/raft away"):
        opened(fs)


def test_damage_on_all_nodes_is_refused_on_all() -> None:
    for node in range(3):
        fs = filled(7)
        fs.flip_bit(f"{DIRECTORY}/term", 20 + node)
        with pytest.raises(CorruptState):
            opened(fs)


@pytest.mark.parametrize(("cluster", "node"), [("other", 1), ("c", 2)])
def test_another_nodes_directory_is_refused(cluster: str, node: int) -> None:
    fs = filled()
    with pytest.raises(ForeignFolder, match="to node 1 of cluster 'c'"):
        new(fs, cluster, node).load_member()
    fs.unlink(f"{DIRECTORY}/marker")
    with pytest.raises(ForeignFolder):
        new(fs, cluster, node).load_member()


def test_a_bad_snapshot_beside_a_good_one_replaces_nothing() -> None:
    """RF5: a half-written one has another name, and goes at the next start."""
    fs = filled(7)
    fs.open_append(f"{DIRECTORY}/snapshot.tmp").append([b"half a snapshot"])
    _, boot = opened(fs)
    assert boot.snapshot == SnapshotData(3, 1, b"state of 3")
    assert not fs.exists(f"{DIRECTORY}/snapshot.tmp")


# -- rejoin ---------------------------------------------------------------------------------------------------------


def test_an_empty_directory_is_a_node_that_must_rejoin() -> None:
    fs = SimFileSystem()
    fs.make_dirs("/data")
    assert opened(fs)[1] == LoadedState(full_member=False)
    assert opened(fs)[1] == LoadedState(full_member=False), "until the marker is written"


@pytest.mark.parametrize("also", [[], ["journal"], ["journal", "term"], ["journal", "term", "snapshot", "hints"]])
def test_without_a_marker_a_node_rejoins_with_its_existing_log(also: list[str]) -> None:
    fs = filled(9)
    for name in ["marker", *also]:
        fs.unlink(f"{DIRECTORY}/{name}")
    store, boot = opened(fs)
    assert not boot.full_member
    assert boot.commit == 0
    assert boot.entries == (() if "journal" in also else entries(4, 7, 2))
    assert boot.term == (0 if "term" in also else 2)
    store.execute(SetMemberMarker(0, 0, True))
    fs.crash("lose")
    assert opened(fs)[1].full_member


def test_an_operators_acceptance_of_loss_counts_for_one_start_and_only_in_a_rejoin() -> None:
    wiped, member = SimFileSystem(1), initialised()
    opened(member)[0].execute(StoreTerm(1, 0, 1, 2))
    wiped.make_dirs(DIRECTORY)
    for fs in (wiped, member):
        fs.open_append(f"{DIRECTORY}/{ACCEPT_LOSS_FILE}").close()
    assert [opened(wiped)[1].loss_accepted for _ in range(2)] == [True, False]
    assert not opened(member)[1].loss_accepted
    assert not member.exists(f"{DIRECTORY}/{ACCEPT_LOSS_FILE}")


def test_a_marker_that_was_taken_away_stays_away() -> None:
    fs = filled(2)
    store, _ = opened(fs)
    store.execute(SetMemberMarker(0, 0, False))
    fs.crash("lose")
    assert not opened(fs)[1].full_member


# -- failures -------------------------------------------------------------------------------------------------------


def fault(kind: str) -> Callable[[SimFileSystem], None]:
    return lambda fs: fs.fail(kind, error=errno.EIO, path="raft")


@pytest.mark.parametrize("kind", ["write_at", "sync"])
def test_a_failed_write_is_fatal_and_not_retried(kind: str) -> None:
    """RF2."""
    fs = filled(2)
    store, _ = opened(fs)
    fault(kind)(fs)
    with pytest.raises(StorageFailed):
        store.execute(append(5, 6))
    writes = fs.counts["append"]
    fs.kill()
    fs.crash("lose")
    assert opened(fs)[1].entries[:4] == entries(1, 4)
    assert fs.counts["append"] > writes


def test_a_full_disk_is_refused_beforehand_and_nothing_is_touched() -> None:
    fs = filled(2)
    store, _ = opened(fs)
    before = fs.all_files()
    fs.limit_space(1000)
    steps: list[Step] = [append(5, 6), StoreTerm(0, 0, 9, None), SaveSnapshot(0, 0, SnapshotData(2, 1, b"x"))]
    for step in steps:
        with pytest.raises(StorageFull):
            store.execute(step)
    assert fs.all_files() == before
    fs.limit_space(None)
    store.execute(append(5, 6))
    assert opened(fs)[1].entries == entries(1, 6)


@pytest.mark.parametrize("kind", ["create", "append", "write_at", "sync", "rename"])
def test_a_disk_that_fills_within_a_step_lets_the_step_be_done_again(kind: str) -> None:
    """Found in review: the look at the disk beforehand had seen room that producers took, and the node ended. Only a
    failed fsync of the journal itself is still its end."""
    refused = set()
    for done, step in enumerate(HISTORY):
        start = filled(done)
        states = [image(opened(start.fork(0))[1])]
        for nth in range(1, 4):
            fs = start.fork(nth)
            store, _ = opened(fs)
            fs.fail(kind, nth, errno.ENOSPC)
            try:
                store.execute(step)
            except StorageFull:
                refused.add(type(step))
            except StorageFailed:
                assert kind == "sync" and isinstance(step, AppendGroup | Truncate)
                break
            else:
                break  # it has no more operations of this kind
            assert not [name for name in fs.list_dir(DIRECTORY) if name.endswith(".tmp")]
            twin = fs.fork(nth)
            twin.crash("lose")
            states.append(image(opened(twin)[1]))
            store.execute(step)
            store.close()
            fs.crash("lose")
            after = image(opened(fs)[1])
            assert all(state in (states[0], after) for state in states), (step, nth)
            assert after == image(opened(filled(done + 1))[1]), (step, nth)
    assert refused >= {StoreTerm, SaveSnapshot, InstallSnapshot} or kind == "write_at"
    assert (AppendGroup in refused) == (kind == "write_at")


def test_a_failed_journal_trim_after_a_snapshot_is_not_fatal() -> None:
    fs = filled(6)
    store, _ = opened(fs)
    size = fs.file_size(f"{DIRECTORY}/journal")
    fs.fail("append", path="journal.tmp", error=errno.ENOSPC)
    save = SaveSnapshot(5, 1, SnapshotData(3, 1, b"state of 3"))
    with pytest.raises(StorageFull):
        store.execute(save)
    store.execute(append(7, 7, 2))
    assert fs.file_size(f"{DIRECTORY}/journal") > size
    store.execute(save)
    assert fs.file_size(f"{DIRECTORY}/journal") < size
    fs.crash("lose")
    assert image(opened(fs)[1]) == (2, None, save.snapshot, entries(4, 7, 2))


def test_entries_that_do_not_follow_are_a_defect_and_are_not_written() -> None:
    store, _ = opened(filled(2))
    with pytest.raises(ValueError, match="does not follow"):
        store.execute(append(9, 9))
    with pytest.raises(ValueError, match="outside the journal"):
        store.execute(Truncate(0, 0, 9))


def test_a_hint_is_clamped_to_what_is_durable() -> None:
    fs = filled(2)
    store, _ = opened(fs)
    store.execute(NoteCommit(0, 0, 99))
    fs.kill()
    assert opened(fs)[1].commit == 4


def test_the_store_translates_errors_of_the_disk() -> None:
    fs = filled(2)
    store, _ = opened(fs)
    fs.read_only = True
    with pytest.raises(FlyqError, match="cannot be written"):
        store.execute(append(5, 6))


@pytest.mark.parametrize("failing", [append(4, 5), Truncate(4, 1, 2)])
def test_nothing_is_written_behind_a_write_that_failed(failing: Step) -> None:
    """Chaos found it: a broker whose disk failed stopped in order and sealed its journal behind records that it did not
    count; the next start refused the journal as one with a hole."""
    fs = initialised()
    store, _ = opened(fs)
    store.execute(append(1, 3))
    fs.fail("sync", path="journal")
    with pytest.raises(StorageFailed):
        store.execute(failing)
    with pytest.raises(StorageFailed):
        store.execute(append(4, 4))
    store.close()
    fs.kill()
    _, boot = opened(fs)
    assert [entry.index for entry in boot.entries] in ([1, 2, 3, 4, 5], [1])
