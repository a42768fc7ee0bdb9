"""A whole restore from a remote store into a fake cluster: what it downloads, and what it does if the store changes."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from flyq.backup import operations
from flyq.backup.directory import BackupDirectory
from flyq.backup.from_store import source
from flyq.backup.from_store.manifest import StoreOptions
from flyq.backup.restoring import steps
from flyq.backup.restoring.plan import RestoreOptions
from flyq.backup.restoring.steps import Choice, Reporter, announcement, open_restore, store_request
from flyq.backup.storage import LocalStorage
from flyq.model.errors import BrokerUnreachable, CorruptState, StorageFull, TopicExists, UsageError
from flyq.model.messages.backup import ExportedTopic
from flyq.protocol import apis
from tests.support.backup.fake_remote import FakeRemote
from tests.support.backup.remote_store import LOG, Store, run
from tests.support.commands import ROOT
from tests.support.storage.remote_objects import stored_batch

BACKUP = ROOT / "tests/formats/backup_v1"
TIERED = {"remote.storage.enable": "true"}
BOTH_MODES = pytest.mark.parametrize("skip_precheck", [False, True])


class ObservedStorage(LocalStorage):
    def __init__(self, path):
        super().__init__(str(path))
        self.downloaded = []
        self.before_read = lambda name, length, position: None

    def read(self, name, length, position=0):
        self.before_read(name, length, position)
        data = super().read(name, length, position)
        self.downloaded.append(len(data))
        return data


class Site(Reporter):
    """A store, and the cluster that restores it. `before_start` runs between the preview and the first change."""

    def __init__(self, root):
        self.store = Store(root)
        self.storage = ObservedStorage(root)
        self.cluster = FakeRemote()
        self.before_start = lambda: None
        self.is_preview = False
        self.store.describe()

    def fill(self, objects=4):
        return [self.store.add(4 * number, 4 * number + 4) for number in range(objects)]

    def approve(self, plan):
        self.plan = plan
        self.before_start()
        return not self.is_preview

    def open(self, options=None, **store):
        options = (options or RestoreOptions())._replace(allow_expired=True)  # the records are from 1970
        directory = BackupDirectory(self.storage)
        request = store_request((), options, StoreOptions(**store), names_backup=False)
        return open_restore(directory, lambda: Choice(directory.read_manifest(), options, []), request, self)

    async def restore(self, options=None, **store):
        plan, job = await self.open(options, **store).run(lambda: nullcontext(self.cluster))
        return plan.warnings + job.warnings

    def start_again(self):
        self.cluster = FakeRemote()
        self.before_start = lambda: None


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "Remote", lambda cluster: cluster)
    monkeypatch.setattr(source, "_REMOVAL_SECONDS", 0)
    return Site(tmp_path)


def remove(*paths):
    for path in paths:
        path.unlink(missing_ok=True)


def damage(path):
    data = bytearray(path.read_bytes())
    data[70] ^= 1
    path.write_bytes(data)


def about(word, warnings):
    return [warning for warning in warnings if word in warning]


@pytest.mark.parametrize(
    ("skip_precheck", "is_preview", "producer", "passes"),
    [(False, True, -1, 1), (False, False, -1, 2), (True, True, -1, 0), (True, False, -1, 1), (True, False, 1, 2)],
)
async def test_how_often_the_store_is_downloaded(site, skip_precheck, is_preview, producer, passes):
    paths = [site.store.add(base, base + 10, size=20_000, producer=producer) for base in range(0, 60, 10)]
    site.is_preview = is_preview
    await site.restore(skip_precheck=skip_precheck)
    share = sum(site.storage.downloaded) / sum(path.stat().st_size for path in paths)
    assert passes <= share < passes + 0.05
    assert site.cluster.open_topics() == ([] if is_preview else ["t"])


async def test_damage_is_found_before_any_change_by_default(site):
    damage(site.fill()[2])
    with pytest.raises(CorruptState, match=r"is damaged.*without an object's records, pass --skip-object"):
        await site.restore()
    assert not site.cluster.topics


async def test_without_the_precheck_damage_is_found_before_its_records_are_sent(site):
    damage(damaged := site.fill()[2])
    with pytest.raises(CorruptState, match=f"{damaged.name} is damaged.*delete the incomplete topics.*--skip-object"):
        await site.restore(skip_precheck=True)
    assert site.cluster.offsets() == [*range(8)] and not site.cluster.open_topics()
    site.start_again()
    await site.restore(skip_precheck=True, skipped=[damaged.name])
    assert site.cluster.offsets() == [*range(8), *range(12, 16)]


async def test_without_the_precheck_no_run_joins_two_histories(site):
    site.store.add(0, 4, batches=run(0, 1) + run(1, 4, epoch=9))
    site.store.add(4, 8, epoch=5)
    for _ in "first run", "continuation":
        with pytest.raises(CorruptState, match="another history"):
            await site.restore(skip_precheck=True)
        assert site.cluster.offsets() == [*range(4)] and not site.cluster.open_topics()


async def test_a_continuation_verifies_only_the_objects_that_it_needs(site):
    first, _, third, _ = site.fill()
    intact = third.read_bytes()
    site.before_start = lambda: damage(third)
    with pytest.raises(CorruptState, match="incomplete topics"):
        await site.restore()
    site.before_start = lambda: None
    with pytest.raises(CorruptState, match="1 damaged or missing file"):
        await site.restore()
    third.write_bytes(intact)
    damage(first)
    await site.restore()
    assert site.cluster.offsets() == [*range(16)] and site.cluster.open_topics() == ["t"]


@BOTH_MODES
async def test_an_unreachable_cluster_leaves_only_the_precheck(site, skip_precheck):
    site.fill()
    connect = Mock(side_effect=BrokerUnreachable("no broker"))
    with pytest.raises(BrokerUnreachable):
        await site.open(skip_precheck=skip_precheck).run(connect)
    damage(site.store.add(16, 30))
    with pytest.raises(BrokerUnreachable if skip_precheck else CorruptState):
        await site.open(skip_precheck=skip_precheck).run(connect)


@BOTH_MODES
async def test_the_restore_finishes_if_the_oldest_objects_expire(site, skip_precheck):
    paths = site.fill()
    site.before_start = lambda: remove(*paths[:2])
    warnings = await site.restore(skip_precheck=skip_precheck)
    assert about("expired", warnings) == ["t-0 lacks offsets 0 to 7, which expired in the store during the restore"]
    assert site.cluster.offsets() == [*range(8, 16)] and site.cluster.open_topics() == ["t"]


async def test_expired_offsets_begin_at_the_first_object(site):
    oldest = site.store.add(4, 8)
    site.store.add(8, 10)
    site.before_start = lambda: remove(oldest)
    assert about("offsets 4 to 7", await site.restore()) and site.cluster.offsets() == [8, 9]


async def test_the_first_batch_may_begin_below_the_log_start(site):
    site.store.add(2, 5, batches=[stored_batch(0, 5)])
    await site.restore()
    assert site.cluster.offsets() == [0]


async def test_a_continuation_may_begin_inside_an_object(site, monkeypatch):
    monkeypatch.setattr(source, "CHUNK_BYTES", 300)
    path = site.store.add(0, 30)
    intact = path.read_bytes()
    path.write_bytes(intact.replace(stored_batch(15), stored_batch(16)))
    with pytest.raises(CorruptState, match="wrong checksum"):
        await site.restore(skip_precheck=True)
    assert 5 < len(site.cluster.offsets()) <= 15
    path.write_bytes(intact)
    await site.restore(skip_precheck=True)
    assert site.cluster.offsets() == [*range(30)]


async def test_objects_that_expire_during_the_precheck_do_not_repeat_it(site):
    paths = site.fill()
    restore = site.open()
    remove(paths[0])
    _, job = await restore.run(lambda: nullcontext(site.cluster))
    assert about("offsets 0 to 3", job.warnings) and site.cluster.offsets() == [*range(4, 16)]


async def test_retention_can_overtake_the_restore_twice(site, monkeypatch):
    monkeypatch.setattr("flyq.backup.read_ahead.MAX_REQUESTS", 1)
    paths = site.fill(8)

    def expire(name, length, position):
        for number in 1, 5:
            if name.endswith(paths[number].name):
                remove(*paths[: number + 1])

    site.before_start = lambda: setattr(site.storage, "before_read", expire)
    warnings = await site.restore()
    assert [it.partition(",")[0] for it in about("expired", warnings)] == [
        "t-0 lacks offsets 20 to 23",
        "t-0 lacks offsets 4 to 7",
    ]
    assert site.cluster.offsets() == [*range(4), *range(8, 20), *range(24, 32)]


@pytest.mark.parametrize("read", ["index", "first header"])
async def test_objects_that_expire_during_the_planning_count_as_not_listed(site, read):
    paths = site.fill()

    def expire(name, length, position):
        if read == "index" or length < 100:
            remove(paths[0])

    site.storage.before_read = expire
    warnings = await site.restore()
    assert site.plan.topics[0].partitions[0].start_offset == 4 and not about("lacks offsets", warnings)
    assert site.cluster.offsets() == [*range(4, 16)]


async def test_an_older_object_may_be_removed_a_moment_after_a_newer_one(site, monkeypatch):
    paths = site.fill()
    monkeypatch.setattr(source, "time", Mock(sleep=lambda seconds: remove(paths[0])))
    site.before_start = lambda: remove(paths[1])
    assert about("offsets 4 to 7", await site.restore())
    assert site.cluster.offsets() == [*range(4), *range(8, 16)]


async def test_an_expiry_costs_one_listing_and_no_pause(site, monkeypatch):
    paths = site.fill()
    monkeypatch.setattr(source, "time", None)
    site.storage.tree = Mock(wraps=site.storage.tree)
    site.before_start = lambda: (remove(*paths[:3]), site.storage.tree.reset_mock())
    await site.restore()
    site.storage.tree.assert_called_once_with(LOG)


async def test_an_expired_object_that_returns_stays_absent(site):
    """The scan has not seen its open transaction, which would be restored as if it had committed."""
    first = site.store.add(0, 1, batches=[stored_batch(0, producer=2)])
    site.store.add(1, 3)
    data = first.read_bytes()
    tree = site.storage.tree

    def list_and_return(directory):
        listed = tree(directory)
        first.write_bytes(data)
        return listed

    site.before_start = lambda: (remove(first), setattr(site.storage, "tree", list_and_return))
    await site.restore()
    assert site.cluster.offsets() == [1, 2]


@pytest.mark.parametrize(("lost", "left"), [([1], [0, 2, 3]), ([3], [0, 1, 2]), ([0, 1, 2, 3], [])])
async def test_any_other_loss_stops_the_restore_with_advice_that_works(site, lost, left):
    paths = site.fill()
    site.before_start = lambda: remove(*(paths[number] for number in lost))
    with pytest.raises(CorruptState, match=r"is missing, although it was listed.*delete the incomplete topics"):
        await site.restore()
    assert not site.cluster.open_topics()
    if left:
        site.start_again()
        await site.restore()
        assert site.cluster.offsets() == [offset for offset in range(16) if offset // 4 in left]


async def test_the_advice_for_replace_deletes_no_topic(site):
    paths = site.fill()
    site.before_start = lambda: remove(paths[1])
    with pytest.raises(CorruptState, match="To restore the other records, restore again"):
        await site.restore(RestoreOptions(replace=True))


async def test_another_copy_of_a_missing_object_is_used(site):
    chosen, _ = site.store.add(0, 4), site.store.add(0, 4)
    site.store.add(4, 8)
    restore = site.open()
    remove(chosen)
    await restore.run(lambda: nullcontext(site.cluster))
    assert site.cluster.offsets() == [*range(8)]


@pytest.mark.parametrize(
    "store", [{"topics": {"c/1": "t"}}, {"history": "older"}, {"skipped": ["x"]}, {"skip_precheck": True}]
)
def test_the_options_of_a_store_are_refused_for_a_backup(site, store):
    with pytest.raises(UsageError, match="which has no backups"):
        store_request((), RestoreOptions(), StoreOptions(**store), names_backup=True)
    site.storage = ObservedStorage(BACKUP)
    with pytest.raises(UsageError, match="no objects"):
        site.open(**store)


@pytest.mark.parametrize(
    ("options", "store", "message"),
    [
        ({"replace": True}, {"skip_precheck": True}, "cannot be combined with --replace"),
        ({"standby": True}, {}, "need a backup"),
        ({"include_revoked": True}, {}, "need a backup"),
    ],
)
def test_options_that_do_not_suit_a_store(site, options, store, message):
    site.fill()
    with pytest.raises(UsageError, match=message):
        site.open(RestoreOptions(**options), **store)


def test_only_a_store_without_a_chosen_backup_is_read_as_one(site):
    with pytest.raises(CorruptState, match="not a backup"):
        site.open()
    site.fill()
    directory = BackupDirectory(site.storage)
    request = store_request((), RestoreOptions(), StoreOptions(), names_backup=True)
    with pytest.raises(CorruptState, match="not a backup"):
        open_restore(directory, directory.read_manifest, request, site)


async def test_admin_restores_the_named_topics_unless_it_names_a_backup(site):
    site.fill()
    site.store.describe("c/2/0-bb", name="other")
    site.store.add(0, 1, "c/2/0-bb")
    location = str(site.store.root)
    options = RestoreOptions(["t"], allow_expired=True)
    with pytest.raises(UsageError, match="older than retention"):
        await operations.restore(site.cluster, location, None, RestoreOptions(["t"]), StoreOptions())
    with pytest.raises(CorruptState, match="not a backup"):
        await operations.restore(site.cluster, location, "a" * 16, options, StoreOptions())
    await operations.restore(site.cluster, location, None, options, StoreOptions())
    assert site.cluster.open_topics() == ["t"]
    await operations.restore(
        site.cluster, location, None, RestoreOptions(rename={"t": "copy"}, allow_expired=True), StoreOptions()
    )
    assert sorted(site.cluster.open_topics()) == ["copy", "other", "t"]


async def test_the_preview_says_whether_it_reads_a_store(site):
    site.fill()
    site.is_preview = True
    await site.restore()
    assert announcement(site.plan)[0].startswith("remote store, whose newest record is of 1970-01-01T00:00:00.015Z")
    assert announcement(site.plan)[0].endswith(" old")
    site.storage = ObservedStorage(BACKUP)
    await site.restore(RestoreOptions(access=False))
    site.plan.age_ms = -1000
    assert announcement(site.plan)[0].startswith(f"backup {site.plan.backup_id} ")
    assert announcement(site.plan)[0].endswith("ahead of this clock")


async def test_a_store_cannot_continue_a_standby_topic(site):
    site.fill()
    site.cluster.topics["t"] = ExportedTopic("t", 7, 5, 1, 1, {}, incomplete=True, standby=True)
    with pytest.raises(TopicExists, match="a remote store cannot continue"):
        await site.restore()


@pytest.mark.parametrize(("configs", "warns"), [({}, True), (TIERED, False)])
async def test_a_tiered_topic_need_not_fit_on_the_disks(site, configs, warns):
    site.fill()
    site.cluster.space = {1: 100}
    assert bool(about("may not fit", await site.restore(RestoreOptions(configs=configs)))) == warns


ORIGINAL = ExportedTopic("t", 7, 5, 1, 1, {})
MIRRORED = replace(ORIGINAL, replication_factor=2)
OTHER_TIERED = ExportedTopic("other", 8, 5, 1, 1, TIERED)


@pytest.mark.parametrize(
    ("topics", "log_size", "space", "is_refused"),
    [
        ([ORIGINAL], 5000, {1: 6000}, False),
        ([ORIGINAL], 5000, {1: 4000}, True),  # the copy
        ([ORIGINAL], 10, {1: 500}, False),  # removing the original may free enough for the restored records
        ([ORIGINAL, OTHER_TIERED], 5000, {1: 500}, False),
        ([ORIGINAL, OTHER_TIERED], 5000, {1: 0}, True),
        ([replace(ORIGINAL, configs=TIERED)], 5000, {1: 0}, True),
        ([replace(ORIGINAL, incomplete=True)], 5000, {1: 0}, False),  # it is closed already
        ([OTHER_TIERED], 5000, {1: 0}, False),
        ([MIRRORED], 10, {1: 0, 2: 6000}, True),
        ([replace(MIRRORED, configs={"min.insync.replicas": "1"})], 10, {1: 0, 2: 6000}, False),
        ([ORIGINAL], 10, {1: 0, 2: 6000}, False),
    ],
)  # fmt: skip
async def test_replace_refuses_before_it_closes_a_topic_that_it_has_no_room_for(
    site, topics, log_size, space, is_refused
):
    site.fill()
    site.store.describe(brokers=3)  # so that the restore keeps the replication factor of 1
    site.cluster.topics = {topic.name: topic for topic in topics}
    site.cluster.log_size = log_size
    site.cluster.space = space
    site.is_preview = not is_refused
    with pytest.raises(StorageFull, match="Nothing was changed") if is_refused else nullcontext():
        await site.restore(RestoreOptions(replace=True))
    assert apis.FREEZE_TOPIC not in site.cluster.changes


async def test_a_restored_topic_needs_room_on_its_own_number_of_brokers(site):
    site.fill()
    site.cluster.topics = {"t": ORIGINAL}
    site.cluster.space = {1: 0, 2: 6000}
    with pytest.raises(StorageFull):
        await site.restore(RestoreOptions(replace=True, replication_factor=2))


@pytest.mark.parametrize(
    ("log", "room", "is_refused"),
    [
        ({}, 9000, True),
        ({"log_start": 5}, 6000, False),
        ({"log_start": 5}, 4000, True),
        ({"log_start": 9}, 4000, False),
        ({"transactional": True}, 4000, False),
    ],
)
async def test_deleted_and_aborted_records_need_no_room(site, log, room, is_refused):
    site.fill()
    site.cluster.topics = {"t": ORIGINAL}
    vars(site.cluster).update(log, log_end=9, log_size=10_000, space={1: room})
    site.is_preview = True
    with pytest.raises(StorageFull) if is_refused else nullcontext():
        await site.restore(RestoreOptions(replace=True))


@pytest.mark.parametrize(("configs", "room", "warns"), [({}, 6000, True), ({}, 11_000, False), (TIERED, 6000, False)])
async def test_copies_that_fit_only_one_at_a_time_get_a_warning(site, configs, room, warns):
    site.fill()
    site.store.describe("c/2/0-bb", name="u")
    site.store.add(0, 1, "c/2/0-bb")
    site.cluster.topics = {"t": ORIGINAL, "u": ExportedTopic("u", 8, 5, 1, 1, configs)}
    site.cluster.log_size = 5000
    site.cluster.space = {1: room}
    site.is_preview = True
    assert bool(about("--replace keeps may not fit", await site.restore(RestoreOptions(replace=True)))) == warns
