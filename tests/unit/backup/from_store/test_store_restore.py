"""Which records a restore takes from a remote store, whatever uploads, recoveries and damage have left there (U17)."""

from contextlib import nullcontext

import pytest
from obstore.store import MemoryStore

from flyq.backup.from_store.manifest import StoreOptions, is_store, store_manifest
from flyq.backup.from_store.source import StoreSource
from flyq.backup.object_storage import ObjectStorage
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.backup.storage import LocalStorage
from flyq.model.errors import CorruptState, UnknownTopic, UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.records.builder import hole_batch
from tests.support.backup.remote_store import LOG, Store, offsets, run
from tests.support.storage.remote_objects import stored_batch


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path)
    store.describe()
    return store


def test_overlaps_are_restored_once_and_gaps_are_named(store):
    for base, end in (3, 8), (3, 8), (3, 5), (5, 14), (8, 10), (20, 22):
        store.add(base, end)
    assert store.records() == offsets(3, 14) + offsets(20, 22)
    assert [it for it in store.warnings if "gap" in it] == ["t-0 has a gap: the store lacks offsets 14 to 19"]


def test_holes_may_be_divided_differently(store):
    store.add(0, 4, batches=[stored_batch(0), hole_batch(1, 3, 0)])
    store.add(1, 7, batches=[hole_batch(1, 5, 0), stored_batch(6)])
    assert store.records() == [(0, 0), (6, 0)]


def test_a_deletion_inside_the_first_batch_stays(store):
    store.add(2, 5, batches=[stored_batch(0, 5)])
    assert store.plan().partitions["t"][0].start_offset == 2


def test_an_aborted_batch_is_hidden_without_its_marker(store):
    store.add(0, 2, batches=[stored_batch(0, producer=1), stored_batch(1, producer=2)])
    assert store.records() == [(1, 0)] and store.plan().partitions["t"][0].transactional


def test_the_user_chooses_between_two_histories(store):
    for base, end in (0, 4), (4, 10), (10, 15), (15, 30):
        store.add(base, end)
    store.add(4, 12, batches=run(4, 7) + run(7, 12, epoch=9))
    store.add(12, 18, epoch=9)
    with pytest.raises(UsageError, match=r"two histories from offset 7: .*--history older"):
        store.plan()
    assert store.records(history="older") == offsets(0, 30)
    assert store.records(history="newer") == offsets(0, 7) + offsets(7, 18, 9)
    assert store.warned("only the newer one")
    assert store.plan(history="older").backup_id != store.plan(history="newer").backup_id


def test_epochs_cannot_decide_everything(store):
    store.add(0, 4)
    other = store.add(0, 6, size=11)
    with pytest.raises(UsageError, match=f"{other.name}.*--skip-object"):
        store.plan(history="newer")
    assert store.records(skipped=[other.name]) == offsets(0, 4)


def test_a_lower_epoch_after_a_higher_one_is_refused(store):
    store.add(0, 4, epoch=9)
    store.add(4, 6)
    files = store.plan().files()
    [problem] = store.source.problems(files, lambda _: None).values()
    assert "another history" in problem


def test_partial_uploads_and_damage(store):
    first, second, _, retried, last = (store.add(*it) for it in ((0, 4), (4, 8), (8, 12), (8, 11), (12, 15)))
    for path in retried, last:
        path.write_bytes(path.read_bytes()[:100])
    assert store.records() == offsets(0, 12) and store.warned("lacks offsets 12 to 14")
    assert not store.warned(retried.name)
    data = bytearray(first.read_bytes())
    data[70] ^= 1
    first.write_bytes(data)
    files = store.plan().files()
    assert [*store.source.problems(files, lambda _: None)] == [f"{LOG}/{first.name}"]
    second.write_bytes(b"")
    with pytest.raises(CorruptState, match=f"{second.name} is damaged.*--skip-object"):
        store.plan()
    assert store.records(skipped=[first.name, str(second)]) == offsets(8, 12)


def test_the_newest_intact_description_applies(store):
    store.add(0, 1)
    defaults = {"retention.ms": "5", "cleanup.policy": "compact"}
    store.describe("c/1/1-bb", partitions=3, index=2, configs={"remote.storage.enable": "true"}, defaults=defaults)
    store.describe(partitions=4, index=3, slot="b").write_bytes(b"flyq-topic 1")
    [topic] = store.plan().metadata.topics
    assert (topic.partitions, topic.configs["retention.ms"]) == (3, "5") and store.warned("t-2 has no records")
    assert "compact" not in topic.configs.get("cleanup.policy", "")


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "a\x1b[2J"}, {"partitions": 0}, {"partitions": 10_001}, {"configs": {"retention.ms": "soon"}},
        {"defaults": {"segment.bytes": "x"}},
    ],
)  # fmt: skip
def test_an_invalid_description_counts_as_missing(store, fields):
    store.add(0, 1)
    store.describe(**fields)
    with pytest.raises(UsageError, match="no description of c/1"):
        store.plan()
    assert store.records(topics={"c/1": "t:1"}) == offsets(0, 1)


def test_a_description_may_have_settings_of_a_later_release(store):
    store.add(0, 1)
    store.describe(defaults={"later.setting": "1"})
    assert store.records() == offsets(0, 1)


@pytest.mark.parametrize(
    ("is_described", "cluster", "topic_id", "created_ms", "is_refused"),
    [
        (True, "c", 1, 1, True), (True, "renamed", 1, 1, True), (False, "c", 1, 7, True),
        (True, "c", 1, 7, False), (True, "c", 2, 1, False), (False, "d", 1, 7, False),
    ],
)  # fmt: skip
def test_only_the_owner_of_the_objects_cannot_be_replaced(
    store, is_described, cluster, topic_id, created_ms, is_refused
):
    store.add(0, 1)
    if not is_described:
        (store.root / LOG / "topic-a").unlink()
    target = ClusterMetadata(cluster, brokers=1, topics=[ExportedTopic("t", topic_id, created_ms, 1, 1, {})])
    options = RestoreOptions(["t"], access=False, replace=True, from_store=True)
    with pytest.raises(UsageError, match="would delete its objects") if is_refused else nullcontext():
        assert RestorePlan(store.plan(topics={"c/1": "t:1"}), target, options, "admin", 0).replaced == target.topics


def test_the_user_supplies_what_the_store_lacks(store):
    store.add(0, 1)
    store.add(0, 2, "c/2/1-bb")
    with pytest.raises(UsageError, match=r"no description of c/2 \(at least 2 "):
        store.plan()
    with pytest.raises(UnknownTopic, match="no description of c/2"):
        store.plan("old")
    assert [*store.plan("t").partitions] == ["t"]
    for supplied in {"c/2": "old"}, {"c/2": "old:1"}, {"c/2": "old:x"}, {"c/3": "old:2"}, {"c/2": "u:2", "c/1": "u"}:
        with pytest.raises(UsageError):
            store.plan(topics=supplied)
    old, _ = store.plan(topics={"c/2": "old:3"}).metadata.topics
    assert (old.name, old.partitions, old.configs) == ("old", 3, {"retention.ms": "-1"})
    store.add(5, 6, "c/2/1-cc")
    with pytest.raises(UsageError, match="may belong to different topics"):
        store.plan(topics={"c/2": "old:3"})
    assert store.plan("old", topics={"c/2/1-cc": "old:2"}).partitions["old"][1].start_offset == 5


def test_a_log_of_an_older_leader_joins_its_topic(store):
    store.describe(partitions=2)
    store.add(0, 2, "c/1/1-bb")
    assert store.plan().partitions["t"][1].end_offset == 2 and store.warned("c/1/1-bb: without a description")


@pytest.mark.parametrize("other", ["d/1/0-bb", "c/1/0-bb"])
def test_topics_of_the_same_name_are_never_mixed(store, other):
    store.add(0, 2)
    store.add(2, 4, other)
    store.describe(other, created_ms=2, incomplete=True)
    assert store.records() == offsets(0, 2)
    store.describe(other, created_ms=2)
    with pytest.raises(UsageError, match="2 topics named t"):
        store.plan()
    assert store.records(topics={other: "t"}) == offsets(2, 4)


def test_a_store_has_a_marker_and_no_manifest(store):
    storage = LocalStorage(str(store.root))
    assert not is_store(storage)
    store.write("markers/1", b"1")
    assert is_store(storage)
    store.write("manifest", b"damaged")
    assert not is_store(storage)


def test_a_bucket_gives_the_same_restore_as_a_directory(store):
    store.write("markers/1", b"1")
    store.add(0, 9)
    store.add(5, 12)
    bucket = MemoryStore()
    for name in LocalStorage(str(store.root)).tree(""):
        bucket.put(name, (store.root / name).read_bytes())
    source = StoreSource(ObjectStorage("s3://bucket", bucket))
    manifest, _ = store_manifest(source, (), StoreOptions(), 10**12)
    assert is_store(source.storage) and manifest == store.plan()
    assert source.storage.tree("markers") == {"markers/1": 1}
    assert not source.problems(manifest.files(), lambda _: None)


def test_a_transaction_in_an_earlier_object_makes_the_partition_transactional(store):
    """Otherwise the restore would copy the open transaction, instead of leaving it out."""
    store.add(0, 1, batches=[stored_batch(0, producer=2)])
    store.add(1, 2)
    assert store.plan().partitions["t"][0].transactional


def test_a_transaction_in_one_of_several_blocks_makes_the_partition_transactional(store):
    path = store.add(0, 20, batches=[*run(0, 19), stored_batch(19, producer=2)])
    [partition] = store.plan().partitions["t"]
    assert not store.source.blocks(f"{LOG}/{path.name}")[0].has_transactions
    assert partition.transactional


@pytest.mark.parametrize(("other", "place"), [("prod/1/0-bb", "prod/1"), ("c/1/0-bb", "c/1/0-bb")])
@pytest.mark.parametrize("incomplete", [False, True])
def test_a_namesake_without_objects_may_be_the_topic_that_is_meant(store, other, place, incomplete):
    store.describe(incomplete=incomplete)
    size = store.add(0, 2).stat().st_size
    store.describe(other, created_ms=86_400_000)
    for names in (), ("t",):
        with pytest.raises(UsageError, match=r"2 topics named t: .*--store-topic DIRECTORY=t$") as caught:
            store.plan(*names)
    own = f"(cluster c, created 1970-01-01T00:00:00.001Z, {size} B in the store)"
    empty = f"{place} (cluster {other.partition('/')[0]}, created 1970-01-02T00:00:00.000Z, 0 B in the store)"
    assert own in caught.value.message and empty in caught.value.message
    assert store.records(topics={LOG: "t"}) == offsets(0, 2)
    assert store.warned(own) and store.warned(f"not restored: {empty}; --store-topic DIRECTORY=t chooses")
    with pytest.raises(UsageError, match=f"no objects in {other}"):
        store.plan(topics={other: "t"})


def test_a_directory_that_two_namesakes_share_chooses_neither(store):
    store.add(0, 2)
    store.describe("c/1/0-bb", name="other", created_ms=2)
    assert store.records(topics={"c/1": "t"}) == offsets(0, 2)
    store.describe("c/1/0-bb", created_ms=2)
    with pytest.raises(UsageError, match="may belong to different topics"):
        store.plan(topics={"c/1": "t"})


def test_a_topic_without_objects_is_not_restored(store):
    with pytest.raises(UsageError, match=r"no objects of a remote store$"):
        store.plan()
    with pytest.raises(UsageError, match="are not for backups"):
        store.plan(history="older")
    store.add(0, 2)
    store.describe("c/2/0-bb", name="empty")
    assert [*store.plan().partitions] == ["t"]
    with pytest.raises(UnknownTopic, match="no records of a topic 'empty'"):
        store.plan("empty")


def test_an_intact_store_warns_only_of_its_limits_and_names_the_topic(store):
    store.write("markers/1", b"1")
    store.add(0, 2)
    store.plan()
    limits, origin = store.warnings
    assert "newest records" in limits and origin.startswith("topic t is read from c/1 (cluster c, created 1970-")


def test_a_store_without_markers_is_recognized_by_its_objects(store):
    storage = LocalStorage(str(store.root))
    store.add(0, 2, "photos/2024")
    assert not is_store(storage)
    store.add(0, 2)
    assert is_store(storage)
    assert store.records() == offsets(0, 2) and store.warned("no markers/ directory")


def test_a_location_without_markers_is_not_listed_whole(store, monkeypatch):
    bucket = MemoryStore()
    for number in range(5):
        store.write(f"photos/{number}", b"1")
        bucket.put(f"photos/{number}", b"1")
    examined = []
    monkeypatch.setattr("flyq.backup.from_store.manifest._NAMES_TO_RECOGNIZE", 3)
    monkeypatch.setattr("flyq.backup.from_store.manifest._is_object", examined.append)
    assert not is_store(LocalStorage(str(store.root))) and len(examined) == 3
    assert not is_store(ObjectStorage("s3://bucket", bucket)) and len(examined) == 6


def test_an_unknown_history_is_refused(store):
    store.add(0, 1)
    with pytest.raises(UsageError, match="must be older or newer"):
        store.plan(history="latest")


def test_the_manifest_has_the_times_and_the_epoch_of_the_records(store):
    store.add(3, 6, batches=[stored_batch(3), *run(4, 6, epoch=2)])
    store.add(6, 20, batches=run(6, 19, epoch=2) + run(19, 20, epoch=5))
    manifest = store.plan()
    first, last = manifest.files()
    assert (manifest.created_ms, first.timestamp, last.last_epoch) == (19, 3, 5)
    assert store_manifest(store.source, (), StoreOptions(), 7)[0].created_ms == 7


def test_the_warnings_name_what_may_be_incomplete(store):
    store.add(0, 1, producer=2)
    store.describe(incomplete=True)
    store.plan()
    assert store.warned("a transaction is left out") and store.warned("was still being restored or imported")


def test_an_unknown_name_gets_the_hint_that_applies(store):
    store.add(0, 1, "c/2/0-bb")
    with pytest.raises(UnknownTopic, match="no description of c/2"):
        store.plan("orders")
    store.describe("c/2/0-bb", name="orders")
    with pytest.raises(UnknownTopic, match=r"'order'.*orders"):
        store.plan("order")


def test_a_partition_may_have_only_a_partial_upload(store):
    store.add(0, 4).write_bytes(b"partial")
    assert not store.plan().partitions["t"][0].files and store.warned("lacks offsets 0 to 3")


def test_only_unusual_inherited_settings_become_the_topics_own(store):
    store.add(0, 1)
    store.describe(defaults={"retention.ms": "5"})
    assert store.plan().metadata.topics[0].configs == {"retention.ms": "5"}


@pytest.mark.parametrize(
    ("supplied", "message"),
    [
        ({"c/1": "t", "c/9": "t"}, "no objects in c/9"),
        ({"c/1": "t:2", LOG: "t:3"}, "different partition counts"),
        ({"c/1": "t:1"}, "had at least 2 partition"),
    ],
)
def test_supplied_topics_must_agree_with_the_store(store, supplied, message):
    store.add(0, 1)
    store.describe(partitions=2)
    with pytest.raises(UsageError, match=message):
        store.plan(topics=supplied)


def test_a_chosen_topic_keeps_its_partitions_and_all_their_logs(store):
    store.add(0, 2)
    store.add(2, 4, "c/1/0-bb")
    for log in LOG, "c/1/0-bb":
        store.describe(log, partitions=3)
    assert [it.end_offset for it in store.plan(topics={"c/1": "t"}).partitions["t"]] == [4, 0, 0]


@pytest.mark.parametrize("log", ["c/1/0-bb", "c/1/1-bb"])
def test_a_log_without_a_description_joins_only_a_topic_that_lacks_its_partition(store, log):
    store.add(0, 2)
    store.add(2, 4, log)
    with pytest.raises(UsageError, match="no description of c/1"):
        store.plan()
    assert [it.end_offset for it in store.plan("t").partitions["t"]] == [2]


def test_a_transaction_in_one_of_several_partitions_is_warned_of(store):
    store.describe(partitions=2)
    store.add(0, 1, producer=2)
    store.plan()
    assert store.warned("a transaction is left out")


def test_a_chosen_topic_may_have_a_log_without_objects(store):
    store.add(0, 2)
    for log in LOG, "c/1/1-bb":
        store.describe(log, partitions=2)
    assert [it.end_offset for it in store.plan(topics={"c/1": "t"}).partitions["t"]] == [2, 0]
