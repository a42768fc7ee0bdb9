"""The directory of a standalone node: what it loads, refuses and survives (RF2-RF5, RF18). Crashes at every step."""

from __future__ import annotations

import errno
import itertools
import random

import pytest

from flyq.host.filesystem import DiskUsage
from flyq.model.errors import CorruptState, FlyqError, ForeignFolder, ReadOnlyFolder, StorageFailed, StorageFull
from flyq.model.limits import GIB
from flyq.raft.journal_format import GROUP_SIZE, KIND_COMMAND, Entry, scan
from flyq.raft.machine_types import AppendGroup, LoadedState
from flyq.raft.store.store import StandaloneStore
from tests.support.storage.sim_disk import SECTOR
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/raft"


def opened(
    fs: SimFileSystem, *, create: bool = True, cluster: str = "c", node: int = 0
) -> tuple[StandaloneStore, LoadedState]:
    store = StandaloneStore(fs, DIRECTORY, cluster, node, random_bytes=random.Random(fs.operations).randbytes)
    return store, store.load(create=create)


def command(index: int) -> bytes:
    return b"command %d" % index


def append(first: int, last: int) -> AppendGroup:
    return AppendGroup(0, 0, tuple(Entry(index, 1, KIND_COMMAND, command(index)) for index in range(first, last + 1)))


def body(index: int) -> bytes:
    """The state of a machine whose state is the list of commands."""
    return b"\n".join(command(i) for i in range(1, index + 1))


def state(loaded: LoadedState) -> list[bytes]:
    found = loaded.snapshot.body.split(b"\n") if loaded.snapshot else []
    return found + [entry.command for entry in loaded.entries]


def commands(last: int) -> list[bytes]:
    return [command(i) for i in range(1, last + 1)]


def filled(fs: SimFileSystem, *, snapshot: int = 0, clean: bool = False) -> None:
    store, _ = opened(fs)
    store.execute(append(1, 2))
    store.execute(append(3, 3))
    if snapshot:
        store.save_snapshot(snapshot, 1, body(snapshot))
    store.execute(append(4, 6))
    if clean:
        store.close()


# -- loading ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("snapshot", [0, 1, 3])
@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("power_cut", [True, False])
def test_round_trip(snapshot: int, clean: bool, power_cut: bool) -> None:
    fs = SimFileSystem()
    filled(fs, snapshot=snapshot, clean=clean)
    if power_cut:
        fs.crash("lose")
    else:
        fs.kill()
    for _ in range(2):
        store, loaded = opened(fs, create=False)
        assert state(loaded) == commands(6)
        assert store.journal.end_index == 6
        fs.kill()


def test_an_empty_directory_is_a_new_node_only_when_allowed() -> None:
    fs = SimFileSystem()
    with pytest.raises(CorruptState, match=r"/data/raft is empty .*restore"):
        opened(fs, create=False)
    assert state(opened(fs)[1]) == []
    assert state(opened(fs, create=False)[1]) == []


@pytest.mark.parametrize("name", ["marker", "journal", "snapshot"])
def test_a_missing_file_is_refused(name: str) -> None:
    fs = SimFileSystem()
    filled(fs, snapshot=3, clean=True)
    fs.unlink(f"{DIRECTORY}/{name}")
    before = fs.all_files()
    with pytest.raises(CorruptState, match=rf"{DIRECTORY}/{name} is missing.*restore"):
        opened(fs)
    assert fs.all_files() == before


def test_missing_hints_are_not_corruption() -> None:
    fs = SimFileSystem()
    filled(fs)
    fs.unlink(f"{DIRECTORY}/hints")
    assert state(opened(fs)[1]) == commands(6)


def test_most_appends_do_not_lengthen_the_journal_and_a_clean_stop_leaves_no_zeros() -> None:
    fs, path = SimFileSystem(), f"{DIRECTORY}/journal"
    store, _ = opened(fs)
    sizes = set()
    for index in range(1, 50):
        store.execute(append(index, index))
        sizes.add(fs.file_size(path))
    assert len(sizes) == 1
    store.close()
    assert fs.file_size(path) == scan(fs.read_bytes(path), path).end


def test_an_append_needs_no_room_for_the_zeros(monkeypatch: pytest.MonkeyPatch) -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    monkeypatch.setattr(fs, "disk_usage", lambda path: DiskUsage(GIB, GIB))  # as under a quota
    fs.fail("append", 1, errno.EDQUOT, "journal")
    store.execute(append(1, 1))
    fs.limit_space(1000)
    store.execute(append(2, 2))
    store.execute(append(3, 3))
    fs.limit_space(GIB)
    fs.kill()
    assert state(opened(fs)[1]) == commands(3)


@pytest.mark.slow
@pytest.mark.parametrize("has_hints", [True, False])
def test_the_zeros_hide_no_damage(has_hints: bool) -> None:
    """Each zeroed or missing range has the same result as in a file without zeros, which 0.10.0 writes."""
    fs, path = SimFileSystem(), f"{DIRECTORY}/journal"
    store, _ = opened(fs)
    for index in range(1, 5):
        store.execute(append(index, index))
    end = store.journal.size
    fs.kill()
    if not has_hints:
        fs.unlink(f"{DIRECTORY}/hints")
    data = fs.read_bytes(path)
    used, zeros = data[:end], data[end:]
    assert zeros and not any(zeros)

    def result(contents: bytes) -> list[bytes] | None:
        twin = fs.fork(0)
        file = twin.open_append(path)
        file.truncate(0)
        file.append([contents])
        try:
            return state(opened(twin)[1])
        except CorruptState:
            return None

    for start, stop in itertools.combinations([*range(0, end, 11), end], 2):
        for replacement in (bytes(stop - start), b""):
            damaged = used[:start] + replacement + used[stop:]
            found = result(damaged + zeros)
            assert found == result(damaged), (start, stop)
            if has_hints:
                assert found in (None, commands(4)), (start, stop)


def test_any_sectors_of_an_unflushed_overwrite_are_a_torn_write() -> None:
    """A power failure can keep a later sector without an earlier one."""
    fs, path = SimFileSystem(), f"{DIRECTORY}/journal"
    store, _ = opened(fs)
    store.execute(append(1, 2))
    flushed, start = fs.fork(0), store.journal.size
    flushed.kill()
    store.execute(append(3, 45))
    data = fs.read_bytes(path)
    sectors = range(start - start % SECTOR, store.journal.size, SECTOR)
    assert len(sectors) >= 4 and len(data) == flushed.file_size(path)
    for kept in itertools.product((False, True), repeat=len(sectors)):
        twin = flushed.fork(0)
        for sector in itertools.compress(sectors, kept):
            twin.overwrite(path, sector, data[sector : sector + SECTOR])
        found = state(opened(twin)[1])
        assert found == commands(max(len(found), 2)), kept
        assert (len(found) == 45) == all(kept)


def test_a_journal_truncated_at_a_group_is_noticed_by_the_hint() -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 2))
    size = store.journal.size
    store.execute(append(3, 3))
    fs.open_append(f"{DIRECTORY}/journal").truncate(size)
    fs.kill()
    before = fs.all_files()
    with pytest.raises(CorruptState, match=r"journal ends at index 2, but index 3 was committed"):
        opened(fs)
    assert fs.all_files() == before


def test_another_clusters_or_nodes_directory_is_refused() -> None:
    fs = SimFileSystem()
    filled(fs)
    for cluster, node in (("other", 0), ("c", 1)):
        with pytest.raises(ForeignFolder, match="belongs to node 0 of cluster 'c'"):
            opened(fs, cluster=cluster, node=node)


@pytest.mark.parametrize("name", ["journal", "snapshot"])
def test_a_file_of_another_cluster_is_refused(name: str) -> None:
    fs, other = SimFileSystem(), SimFileSystem()
    filled(fs, snapshot=3)
    store, _ = opened(other, cluster="other")
    store.execute(append(1, 6))
    store.save_snapshot(6, 1, body(6))
    file = fs.open_append(f"{DIRECTORY}/{name}")
    file.truncate(0)
    file.append([other.read_bytes(f"{DIRECTORY}/{name}")])
    with pytest.raises(ForeignFolder, match=f"{name} belongs to cluster 'other'"):
        opened(fs)


def test_an_older_snapshot_is_refused() -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 3))
    store.save_snapshot(2, 1, body(2))
    old = fs.read_bytes(f"{DIRECTORY}/snapshot")
    store.save_snapshot(3, 1, body(3))
    file = fs.open_append(f"{DIRECTORY}/snapshot")
    file.truncate(0)
    file.append([old])
    with pytest.raises(CorruptState, match="snapshot covers index 2 only"):
        opened(fs)


def test_a_snapshot_never_moves_back() -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 3))
    store.save_snapshot(3, 1, body(3))
    store.save_snapshot(2, 1, body(2))
    assert state(opened(fs)[1]) == commands(3)


def test_a_journal_that_does_not_match_the_snapshot_is_replaced_by_it() -> None:
    """RF3: as an install leaves it that was killed before the journal's rewrite."""
    fs = SimFileSystem()
    filled(fs, clean=True)
    ahead = SimFileSystem()
    store, _ = opened(ahead)
    store.execute(append(1, 9))
    store.save_snapshot(9, 1, body(9))
    file = fs.open_append(f"{DIRECTORY}/snapshot")
    file.append([ahead.read_bytes(f"{DIRECTORY}/snapshot")])
    store, loaded = opened(fs)
    assert state(loaded) == commands(9)
    assert store.journal.end_index == 9
    store.execute(append(10, 10))
    assert state(opened(fs)[1]) == commands(10)


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
def test_a_flip_of_any_byte_is_refused_or_harmless(clean: bool) -> None:
    """After a clean stop every flip is refused; after a kill the last group counts as a torn tail, and the hint that
    vouches for it refuses too."""
    fs = SimFileSystem()
    filled(fs, snapshot=2, clean=clean)
    for name in ("journal", "snapshot", "marker", "hints"):
        path = f"{DIRECTORY}/{name}"
        for at in range(scan(fs.read_bytes(path), path).end if name == "journal" else fs.file_size(path)):
            twin = fs.fork(at)
            twin.flip_bit(path, at)
            try:
                _, loaded = opened(twin)
            except CorruptState as error:
                assert path in error.message
                assert "restore" in error.message or "start the version" in error.message
            else:
                assert state(loaded) == commands(6)
                assert name == "hints" or (name == "journal" and clean)


def test_a_flip_in_the_last_group_without_a_hint_truncates_only_that_group() -> None:
    fs = SimFileSystem()
    filled(fs)
    fs.unlink(f"{DIRECTORY}/hints")
    path = f"{DIRECTORY}/journal"
    lengths = set()
    for at in range(scan(fs.read_bytes(path), path).end):
        twin = fs.fork(at)
        twin.flip_bit(path, at)
        try:
            _, loaded = opened(twin)
        except CorruptState:
            continue
        found = state(loaded)
        assert found == commands(len(found))
        lengths.add(len(found))
    assert lengths == {3, 4, 5}


# -- errors -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["write_at", "sync"])
def test_a_failed_write_is_a_failure(kind: str) -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 1))
    fs.fail(kind, 1, errno.EIO, "journal")
    with pytest.raises(StorageFailed, match="cannot be made durable"):
        store.execute(append(2, 2))


def test_after_a_failed_fsync_a_restart_does_not_trust_the_page_cache() -> None:
    """The bytes of a failed fsync can still be read; a second fsync succeeds and leaves zeros on the disk. So the
    journal is written anew before anything counts."""
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 1))
    fs.fail("sync", 1, errno.EIO, "journal")
    with pytest.raises(StorageFailed):
        store.execute(append(2, 2))
    fs.kill()
    store, loaded = opened(fs)
    store.execute(append(len(state(loaded)) + 1, 4))
    fs.crash("lose")
    assert state(opened(fs)[1]) == commands(4)


def test_a_full_disk_refuses_before_it_writes() -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 2))
    fs.limit_space(1000)
    before = fs.all_files()
    with pytest.raises(StorageFull, match="free"):
        store.execute(append(3, 3))
    with pytest.raises(StorageFull, match="free"):
        store.save_snapshot(2, 1, body(2))
    assert fs.all_files() == before
    store.close()
    fs.limit_space(None)
    store, loaded = opened(fs)
    assert state(loaded) == commands(2)
    store.execute(append(3, 3))
    assert state(opened(fs)[1]) == commands(3)


def test_a_disk_that_fills_within_a_write_refuses_that_command_only(monkeypatch: pytest.MonkeyPatch) -> None:
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 2))
    store.journal.seal()  # removes the zeros, in which the next group would have room
    size = store.journal.size
    monkeypatch.setattr(fs, "disk_usage", lambda path: DiskUsage(GIB, GIB))  # what the look beforehand saw
    for room in (0, 1, 30):
        fs.limit_space(room)
        with pytest.raises(StorageFull, match=r"journal is full.*free some space"):
            store.execute(append(3, 4))
        assert fs.file_size(f"{DIRECTORY}/journal") == size
        assert fs.unsynced(f"{DIRECTORY}/journal") == 0, "RF3b: the cut is on the disk before what is written next"
    fs.limit_space(None)
    store.execute(append(3, 3))
    fs.crash("lose")
    assert state(opened(fs)[1]) == commands(3)


@pytest.mark.parametrize("path", ["journal.tmp", "hints.tmp"])
def test_a_node_starts_on_a_disk_that_fills_meanwhile(path: str) -> None:
    fs = SimFileSystem()
    filled(fs)
    fs.kill()
    fs.fail("append", path=path, error=errno.ENOSPC)
    store, loaded = opened(fs)
    assert state(loaded) == commands(6)
    store.execute(append(7, 7))
    fs.crash("lose")
    assert state(opened(fs)[1]) == commands(7)


@pytest.mark.parametrize("tail", [b"", b"\xf1GRP torn"])
def test_a_node_starts_on_a_full_disk(tail: bytes) -> None:
    fs = SimFileSystem()
    filled(fs)
    fs.open_append(f"{DIRECTORY}/journal").append([tail])
    fs.kill()
    fs.limit_space(2000)
    store, loaded = opened(fs)
    assert state(loaded) == commands(6)
    fs.limit_space(None)
    store.execute(append(7, 7))
    fs.crash("lose")
    assert state(opened(fs)[1]) == commands(7)


def test_a_read_only_directory_is_named() -> None:
    fs = SimFileSystem()
    fs.make_dirs("/data")
    fs.read_only = True
    with pytest.raises(ReadOnlyFolder, match="/data"):
        opened(fs)


# -- crashes ----------------------------------------------------------------------------------------------


class Scenario:
    """A node's run in fixed steps. `acked` is the last index that was confirmed, `proposed` the last one tried."""

    def __init__(self, fs: SimFileSystem) -> None:
        fs.make_dirs("/data")
        self.fs = fs
        self.acked = 0
        self.proposed = 0

    def run(self) -> None:
        for _ in range(2):
            store, loaded = opened(self.fs)
            self.check(loaded)
            for group in (2, 1, 3):
                self.append(store, group)
            store.save_snapshot(store.journal.end_index - 1, 1, body(store.journal.end_index - 1))
            self.append(store, 1)
            store.save_snapshot(store.journal.end_index, 1, body(store.journal.end_index))
            self.append(store, 2)
            store.close()

    def append(self, store: StandaloneStore, count: int) -> None:
        first = store.journal.end_index + 1
        self.proposed = max(self.proposed, first + count - 1)
        store.execute(append(first, first + count - 1))
        self.acked = store.journal.end_index

    def check(self, loaded: LoadedState) -> None:
        """No acknowledged command lost, none twice, the state a prefix of what was proposed."""
        found = state(loaded)
        assert found == commands(len(found))
        assert self.acked <= len(found) <= self.proposed
        self.acked = len(found)  # what a restart has shown must stay


def _run(scenario: Scenario, failure: type[BaseException]) -> bool:
    try:
        scenario.run()
    except failure:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["lose", "keep", "random", "kill"])
def test_a_crash_in_every_operation_loses_nothing_that_was_confirmed(fate: str) -> None:
    whole = Scenario(SimFileSystem())
    before = whole.fs.operations
    whole.run()
    total = whole.fs.operations - before
    assert total > 80
    for n in range(1, total + 1):
        for seed in range(8 if fate in ("random", "kill") else 1):
            scenario = Scenario(SimFileSystem(seed * 1000 + n))
            scenario.fs.crash_at(n)
            assert not _run(scenario, SimulatedCrash)
            _restart_and_finish(scenario, fate)


def _restart_and_finish(scenario: Scenario, fate: str) -> None:
    """Restart, perhaps crash again in the recovery, and continue to the end."""
    for again in (scenario.fs.operations % 11 + 1, None):
        if fate == "kill":
            scenario.fs.kill()
        else:
            scenario.fs.crash(fate)  # type: ignore[arg-type]
        scenario.fs.crash_at(again)
        if _run(scenario, SimulatedCrash):
            break
    scenario.fs.crash_at(None)
    scenario.fs.crash("lose")
    scenario.check(opened(scenario.fs)[1])


@pytest.mark.parametrize(
    "kind", ["append", "write_at", "truncate", "sync", "create", "rename", "unlink", "sync_dir", "read"]
)
def test_an_error_of_every_operation_loses_nothing_that_was_confirmed(kind: str) -> None:
    """RF2: an error ends the process; the next one, on the same page cache, then a power cut, has it all."""
    for n in range(1, 200):
        scenario = Scenario(SimFileSystem(n))
        scenario.fs.fail(kind, n)
        if _run(scenario, FlyqError):
            assert n > 1 or kind in ("truncate", "unlink")  # this story has none
            break
        scenario.fs.kill()
        scenario.run()
        scenario.fs.crash("lose")
        scenario.check(opened(scenario.fs)[1])


def test_every_flip_in_a_rewritten_journal_is_refused_without_a_hint() -> None:
    """RF3c: the rewrite ends with an empty group, or all of it would be one last group, that is, a torn tail."""
    fs = SimFileSystem()
    store, _ = opened(fs)
    store.execute(append(1, 6))
    store.save_snapshot(2, 1, body(2))
    fs.unlink(f"{DIRECTORY}/hints")
    path = f"{DIRECTORY}/journal"
    seal = fs.file_size(path) - GROUP_SIZE
    for at in range(seal):
        twin = fs.fork(at)
        twin.flip_bit(path, at)
        with pytest.raises(CorruptState, match=path):
            opened(twin)
