"""Commits and pruning in object storage, with runs that are paused, killed or failed at every request."""

from __future__ import annotations

import contextlib
import itertools
import random
import secrets

import obstore
import pytest
from obstore.exceptions import GenericError, PreconditionError
from obstore.store import MemoryStore

from flyq.backup.creating.history import History
from flyq.backup.directory import BackupDirectory, manifest_name
from flyq.backup.location import storage_url
from flyq.backup.manifest import (
    DataFile,
    KeptBackup,
    Manifest,
    PartitionBackup,
    StoredRetention,
    encode_manifest,
)
from flyq.backup.object_storage import ObjectStorage
from flyq.backup.retention import KEEP_ALL, Retention, choose_retention
from flyq.model.errors import CorruptState, DataFolderLocked, FlyqError, StorageFailed, UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic

DAY = 24 * 3600 * 1000
REQUESTS = "listing", "size", "read_versioned", "_put", "remove_all"


class Killed(BaseException):
    pass


class Bucket:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.directory = self.open()
        self.storage = self.directory.storage

    def open(self) -> BackupDirectory:
        return BackupDirectory(ObjectStorage("s3://bucket", self.store))

    def back_up(self, keep: int, *, full: bool = False, drop: int = 0, directory: BackupDirectory | None = None) -> str:
        """Take the steps of `BackupRun`, adding one file and dropping the `drop` oldest."""
        directory = directory or self.open()
        with directory.opened(write=True):
            history = History(directory)
            try:
                files = list(history.latest.files()) if history.latest and not full else []
                end = files[-1].next_offset if files else 0
                files = [*files[drop:], DataFile(f"1-0-0-{secrets.token_hex(8)}.batches", end, end + 1, 0, size=1)]
                file = directory.open_new(files[-1].name)
                file.append(b"x")
                file.finish()
                metadata = ClusterMetadata("cluster", topics=[ExportedTopic("t", 1, 0, 1, 1, {})])
                manifest = Manifest(
                    secrets.token_hex(8), 0, metadata, {"t": [PartitionBackup(files[0].base_offset, files)]}
                )
                history.prune(manifest, history.commit(manifest, Retention(keep), previous_is_sole_copy=False))
            except FlyqError:
                history.remove_leftovers()
                raise
        return manifest.backup_id

    def interrupted(self, step: int, event) -> tuple[BackupDirectory, list[int]]:
        """Return a directory that runs `event` before (even `step`) or after a request, and a list that records it."""
        directory, steps, happened = self.open(), itertools.count(), []

        def checkpoint() -> None:
            if next(steps) == step:
                happened.append(step)
                event()

        def wrap(request):
            def call(*arguments):
                checkpoint()
                result = request(*arguments)
                checkpoint()
                return result

            return call

        for name in REQUESTS:
            setattr(directory.storage, name, wrap(getattr(directory.storage, name)))
        return directory, happened

    def intact_backups(self) -> list[str]:
        latest, _ = self.directory.read_latest()
        if latest is None:
            return []
        ids = [latest.backup_id, *self.directory.earlier_ids(latest)]
        for backup_id in ids:
            assert not any(map(self.directory.size_problem, self.directory.read_backup(backup_id).files()))
        return ids

    def forget_files(self) -> None:
        """Write the history as FlyQ 0.3 does."""
        latest = self.directory.read_manifest()
        for backup in latest.history:
            backup.files = None
        self.storage.replace("manifest", encode_manifest(latest))

    def assert_next_run_cleans_up(self) -> None:
        self.back_up(1, full=True)
        assert len(self.storage.listing()) == 3  # the marker, the manifest and one data file


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [0, 2])
@pytest.mark.parametrize("others", [1, 3])
@pytest.mark.parametrize(("keep", "full"), [(1, False), (1, True), (2, True), (9, False)])
@pytest.mark.parametrize("other_keep", [1, 2, 9])
def test_a_run_that_is_paused_at_any_request_damages_nothing(earlier, others, keep, full, other_keep):
    outcomes = set()
    for step in itertools.count():
        bucket = Bucket()
        completed = [bucket.back_up(9) for _ in range(earlier)]

        def run_others(bucket=bucket, completed=completed):
            completed.extend(bucket.back_up(other_keep, full=number == 1) for number in range(others))

        directory, happened = bucket.interrupted(step, run_others)
        try:
            completed.append(bucket.back_up(keep, full=full, directory=directory))
            outcomes.add("committed")
        except DataFolderLocked:
            outcomes.add("discarded")
        if not happened:
            break
        intact = bucket.intact_backups()
        assert intact[0] in completed
        if keep == other_keep == 9:
            assert sorted(intact) == sorted(completed)
        bucket.assert_next_run_cleans_up()
    assert outcomes == {"committed", "discarded"}


@pytest.mark.parametrize("error", [Killed, StorageFailed])
@pytest.mark.parametrize("earlier", [0, 2])
def test_a_run_that_ends_at_any_request_damages_nothing(error, earlier):
    def fail():
        raise error

    for step in itertools.count():
        bucket = Bucket()
        completed = [bucket.back_up(9, full=True) for _ in range(earlier)]
        directory, happened = bucket.interrupted(step, fail)
        with contextlib.suppress(error):
            bucket.back_up(2, full=True, directory=directory)
        if not happened:
            break
        assert set(completed[-1:]) <= set(bucket.intact_backups())
        bucket.assert_next_run_cleans_up()
    assert step > 20


@pytest.mark.parametrize("ignored", [str, dict], ids=["If-None-Match", "If-Match"])
def test_a_store_that_ignores_conditions_is_refused(monkeypatch, ignored):
    def put(*arguments, mode, put=obstore.put, **options):
        return put(*arguments, mode="overwrite" if isinstance(mode, ignored) else mode, **options)

    bucket = Bucket()
    first = bucket.back_up(1)
    monkeypatch.setattr(obstore, "put", put)
    with pytest.raises(StorageFailed, match="ignores conditional writes"):
        bucket.back_up(1)
    assert bucket.intact_backups() == [first]


def test_a_listing_that_omits_a_name_loses_nothing():
    for position in range(7):
        bucket = Bucket()
        completed = [bucket.back_up(9, full=True) for _ in range(3)]
        directory, omitted = bucket.open(), sorted(bucket.storage.listing())[position]
        directory.storage.listing = lambda b=bucket, o=omitted: {n: s for n, s in b.storage.listing().items() if n != o}
        completed.append(bucket.back_up(9, directory=directory))
        assert bucket.intact_backups() == completed[::-1]


@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_files_of_the_kept_backups_stay(seed):
    bucket, rng = Bucket(), random.Random(seed)
    for _ in range(40):
        bucket.back_up(rng.choice([3, 9, 9, 9]), full=rng.random() < 0.1, drop=rng.randrange(3))
        ids = bucket.intact_backups()
        used = {file.name for backup_id in ids for file in bucket.directory.read_backup(backup_id).files()}
        assert {name for name in bucket.storage.listing() if name.endswith(".batches")} == used
        bucket.storage.remove_all(manifest_name(backup_id) for backup_id in ids[1:] if rng.random() < 0.15)
        if rng.random() < 0.1:
            bucket.forget_files()


def test_a_run_reads_no_earlier_manifest():
    bucket = Bucket()
    for _ in range(9):
        bucket.back_up(9, full=True)
    directory, names = bucket.open(), set()
    directory.storage.read_versioned = lambda name, limit: names.add(name) or bucket.storage.read_versioned(name, limit)
    bucket.back_up(5, directory=directory)
    assert names == {"backup.lock", "manifest"} and len(bucket.intact_backups()) == 5


@pytest.mark.parametrize("fault", ["refuses valid", "does not implement"])
def test_a_store_that_cannot_update_the_manifest_is_refused_at_the_first_backup(monkeypatch, fault):
    def put(*arguments, mode, put=obstore.put, **options):
        if isinstance(mode, dict):
            raise PreconditionError if fault == "refuses valid" else GenericError("non-2xx status code: 501")
        return put(*arguments, mode=mode, **options)

    bucket = Bucket()
    monkeypatch.setattr(obstore, "put", put)
    with pytest.raises(StorageFailed, match=f"^s3://bucket: the store {fault} conditional writes"):
        bucket.back_up(1)
    assert list(bucket.storage.listing()) == ["backup.lock"]


def test_an_unreadable_manifest_stops_pruning_if_its_files_are_unknown():
    bucket = Bucket()
    ids = [bucket.back_up(9, full=True) for _ in range(3)]
    bucket.forget_files()
    bucket.storage.replace(manifest_name(ids[1]), b"damaged")
    before = set(bucket.storage.listing())
    with pytest.raises(CorruptState, match=ids[1]):
        bucket.back_up(3, full=True)
    assert before < set(bucket.storage.listing())


@pytest.mark.parametrize("damage", ["damaged", "missing"])
def test_earlier_backups_survive_the_loss_of_the_latest_manifest(damage):
    bucket = Bucket()
    first, _ = bucket.back_up(9), bucket.back_up(9)
    bucket.storage.replace("manifest", b"") if damage == "damaged" else bucket.storage.remove_all(["manifest"])
    before = bucket.storage.listing()
    with pytest.raises(CorruptState, match=f"manifest is {damage}"):
        bucket.back_up(1)
    assert bucket.storage.listing() == before
    assert bucket.directory.read_backup(first).backup_id == first


def test_deleting_a_manifest_frees_its_files_and_other_objects_stay():
    bucket = Bucket()
    first, second = bucket.back_up(9), bucket.back_up(9, full=True)
    [file] = bucket.directory.read_backup(first).files()
    foreign = ["notes.txt", "manifest-old", f"{file.name}.copy", f"other/{file.name}"]
    for name in foreign:
        bucket.storage.replace(name, b"x")
    bucket.storage.remove_all([manifest_name(first)])
    third = bucket.back_up(9)
    assert bucket.intact_backups() == [third, second]
    assert file.name not in bucket.storage.listing()
    assert all(map(bucket.storage.size, foreign))


@pytest.mark.parametrize(
    ("retention", "today", "expected"),
    [
        (Retention(), 10, "abce"),
        (Retention(), 10_000, "abe"),
        (Retention(1), 10, ""),
        (Retention(3), 10, "ab"),
        (Retention(None, 2 * DAY), 10, "a"),
        (Retention(None, 2 * DAY + 1), 10, "ab"),
        (Retention(4, DAY), 10, "abc"),
        (Retention(2, 9 * DAY), 10, "abcd"),
    ],
)
def test_retention(retention, today, expected):
    replaced = {"a": 10, "b": 8, "c": 4, "d": 3, "e": 0}
    earlier = [KeptBackup(name, day * DAY, is_sole_copy=name == "e") for name, day in replaced.items()]
    assert "".join(backup.backup_id for backup in retention.kept(earlier, today * DAY)) == expected


@pytest.mark.parametrize("limits", [(0, None), (-1, None), (None, 0), (None, -1)])
def test_retention_that_keeps_nothing_is_refused(limits):
    with pytest.raises(UsageError):
        Retention(*limits)


@pytest.mark.parametrize(
    ("location", "url"),
    [
        ("S3://b/p/q/", "s3://b/p/q"),
        ("gs://b", "gs://b"),
        ("az://c/a b", "az://c/a b"),
        ("at-12:00", None),
        ("s3", None),
    ],
)
def test_locations(location, url):
    assert storage_url(location) == url


@pytest.mark.parametrize(
    "location",
    [
        "",
        "ftp://h/p",
        "file:///p",
        " s3://b",
        "s3:/b",
        "s3:b",
        "s3://",
        "s3://k:secret@b",
        "s3://b/../p",
        "az://c/p?secret",
    ],
)
def test_invalid_locations(location):
    with pytest.raises(UsageError) as error:
        storage_url(location)
    assert "secret" not in str(error.value)


def stored_manifest(retention, earlier=0):
    history = [KeptBackup(f"{number:016x}", 0) for number in range(earlier)]
    return Manifest("f" * 16, 30 * DAY, ClusterMetadata("cluster"), {}, history=history, retention=retention)


@pytest.mark.parametrize(
    ("requested", "latest", "applied", "stored"),
    [
        (Retention(), None, Retention(), StoredRetention()),
        (Retention(1), None, Retention(1), StoredRetention(1)),
        (Retention(1), stored_manifest(StoredRetention(9)), Retention(1), StoredRetention(9)),
        (Retention(5), stored_manifest(StoredRetention(9)), Retention(5), StoredRetention(5)),
        (Retention(), stored_manifest(StoredRetention(9)), Retention(9, keep_sole_copies=True), StoredRetention(9)),
        (Retention(), stored_manifest(None, earlier=2), KEEP_ALL, StoredRetention()),
        (Retention(), stored_manifest(None, earlier=3), KEEP_ALL, None),
    ],
)
def test_a_run_without_options_never_keeps_less_than_the_previous_one(requested, latest, applied, stored):
    assert choose_retention(requested, latest) == (applied, stored)


DATA, CHECKPOINT = f"1-0-9-{'a' * 16}.batches", f"checkpoint-{'a' * 16}-{0:012d}-{'b' * 16}"


def failed_run(directory, names, meanwhile=lambda: None):
    """Write the files, fail before the commit, and return those that remain."""
    with directory.opened(write=True):
        history = History(directory)
        for name in names:
            file = directory.open_new(name)
            file.append(b"x")
            file.finish()
        meanwhile()
        history.remove_leftovers()
        return [name for name in names if name in directory.storage.listing()]


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_failed_run_removes_its_own_files_unless_another_run_may_continue_from_them(has_backup):
    bucket = Bucket()
    if has_backup:
        bucket.back_up(1)
    other = DATA.replace("a" * 16, "b" * 16)
    assert failed_run(bucket.open(), [DATA], lambda: bucket.storage.replace(other, b"x")) == []
    assert other in bucket.storage.listing()
    assert failed_run(bucket.open(), [DATA, CHECKPOINT]) == [DATA, CHECKPOINT]


def test_a_failed_run_removes_its_checkpoint_once_another_backup_has_made_it_useless():
    bucket = Bucket()
    newer = encode_manifest(stored_manifest(None))
    assert failed_run(bucket.open(), [DATA, CHECKPOINT], lambda: bucket.storage.replace("manifest", newer)) == []


def test_a_failed_run_removes_nothing_if_the_manifest_has_vanished():
    bucket = Bucket()
    bucket.back_up(1)
    names = [DATA, CHECKPOINT]
    assert failed_run(bucket.open(), names, lambda: bucket.storage.remove_all(["manifest"])) == names


def test_a_failed_run_that_holds_the_lock_removes_every_unused_file_but_no_directory(tmp_path):
    directory, earlier = BackupDirectory(str(tmp_path)), tmp_path / DATA.replace("a" * 16, "b" * 16)
    subdirectory = tmp_path / DATA.replace("a" * 16, "c" * 16)
    assert failed_run(directory, [], subdirectory.mkdir) == []
    assert failed_run(directory, [DATA, CHECKPOINT], earlier.touch) == []
    assert subdirectory.exists() and not earlier.exists()


def test_pruning_frees_the_files_of_a_backup_whose_manifest_was_deleted():
    bucket = Bucket()
    first = bucket.back_up(2)
    (file,) = bucket.directory.read_manifest().files()
    bucket.back_up(2, full=True)
    bucket.storage.remove_all([manifest_name(first)])
    history = History(bucket.open())
    history.prune(history.latest, bucket.storage.listing())
    assert file.name not in bucket.storage.listing()
