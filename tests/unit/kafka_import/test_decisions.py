import pytest
from msgspec.structs import replace

from flyq import TopicPartition, errors
from flyq.kafka_import.batches import Translation
from flyq.kafka_import.broker_settings import plan_broker_settings
from flyq.kafka_import.offsets import plan_group
from flyq.kafka_import.plan import import_marker, plan_topic
from flyq.kafka_import.settings import ALWAYS_COPIED, translate_settings
from flyq.kafka_import.source.cluster import Leader
from flyq.kafka_import.source.configs import Setting
from flyq.kafka_import.source.groups import SourceGroup, SourceOffset
from flyq.kafka_import.source.logs import SourceLog
from flyq.kafka_import.state import StateFile, TopicState
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.messages.backup import ExportedGroup, ExportedOffset, ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.settings.kafka_topic_config import LONG_MAX
from flyq.model.settings.topic_config import MAX_DURATION_MS, effective_values
from tests.support.kafka.batches import kafka_batch, sample

TP = TopicPartition("t", 0)
MARKER = import_marker("cluster", "t", b"1")
DEFAULTS = {
    "cleanup.policy": "delete",
    "retention.ms": "7776000000",
    "retention.bytes": "-1",
    "delete.retention.ms": "1000",
    "min.compaction.lag.ms": "0",
    "message.timestamp.type": "CreateTime",
}
COMPACT = {"cleanup.policy": "compact"}


def settings(own=None):
    return {key: Setting(value, key in (own or {})) for key, value in (DEFAULTS | (own or {})).items()}


def first_run(own=None, overrides=None):
    topic = plan_topic(NewTopic("t", 1, 0, overrides or {}), MARKER, settings(own), None, None, 0)
    topic.begin(0)
    return topic


def next_run(earlier, own=None, now_ms=1, **changes):
    existing = replace(ExportedTopic("t", 9, 0, 1, 3, earlier.new.configs, MARKER, True), **changes)
    return plan_topic(NewTopic("t", 2), MARKER, settings(own), existing, earlier.state, now_ms)


def log(start, stable, end, epoch_end=-1):
    return SourceLog(Leader(1, 9), start, stable, end, epoch_end)


@pytest.mark.parametrize(
    ("key", "value", "copied", "listed"),
    [
        ("segment.ms", "5000", {"segment.ms": "5000"}, False),
        ("preallocate", "true", {"preallocate": "true"}, False),
        ("retention.ms", LONG_MAX, {"retention.ms": "-1"}, False),
        ("retention.bytes", "-2", {}, False),
        ("delete.retention.ms", "-1", {"delete.retention.ms": str(MAX_DURATION_MS)}, False),
        ("cleanup.policy", "", {"retention.ms": "-1"}, False),
        ("cleanup.policy", "delete,compact", {"cleanup.policy": "compact,delete"}, False),
        ("remote.log.copy.disable", "false", {}, False),
        ("max.message.bytes", "100000000", {"max.message.bytes": str(MAX_BATCH_BYTES)}, True),
        ("segment.bytes", "2000000000", {}, True),
        ("remote.storage.enable", "true", {}, True),
        ("min.insync.replicas", "1", {}, True),
        ("flush.ms", "1", {}, True),
        ("vendor.setting", "1", {}, True),
    ],
)
def test_settings(key, value, copied, listed):
    wanted, omissions = translate_settings("t", settings({key: value}), {})
    assert wanted == DEFAULTS | copied
    assert [omission.name for omission in omissions] == [f"t: {key}={value}"] * listed


@pytest.mark.parametrize("given", [{}, settings({"cleanup.policy": "other"})])
def test_retention_never_falls_back_to_a_default(given):
    with pytest.raises(errors.InvalidConfig, match=r"cleanup\.policy"):
        translate_settings("t", given, {})
    assert translate_settings("t", given, DEFAULTS) == (DEFAULTS, [])


def test_settings_follow_kafka_unless_the_user_chose_them():
    first = first_run({"segment.ms": "5", "retention.bytes": "7"}, {"retention.ms": "-1"})
    altered = {"retention.bytes": "8", "index.secondary": "key"}
    second = next_run(first, {"delete.retention.ms": "9"}, configs=first.new.configs | altered)
    assert second.new.configs == DEFAULTS | altered | {"retention.ms": "-1", "delete.retention.ms": "9"}


@pytest.mark.parametrize(
    "changes",
    [
        {"restored_from": "", "incomplete": False},
        {"restored_from": import_marker("other", "t", b"1")},
        {"restored_from": import_marker("cluster", "t", b"2")},
        {"partitions": 3},
    ],
)
def test_another_topic_is_refused(changes):
    with pytest.raises(errors.TopicExists):
        next_run(first_run(), **changes)


def test_a_compacted_topic_must_catch_up_within_each_tombstone_period():
    topic = first_run(COMPACT)
    assert [next_run(topic, COMPACT, now).action for now in (999, 1000)] == ["continue", "recopy"]
    assert topic.caught_up(800, 999)
    assert not topic.caught_up(1700, 1800)
    # Neither a longer period nor another policy brings back a dropped tombstone.
    for own in COMPACT, COMPACT | {"delete.retention.ms": "99999"}, {}:
        assert [next_run(topic, own, now).action for now in (1799, 1800)] == ["continue", "recopy"]
    assert next_run(first_run(), {}, 5000).action == "continue"
    assert next_run(first_run(), COMPACT, 5000).action == "recopy"
    assert next_run(topic, COMPACT, 5000, incomplete=False).action == "none"
    forever = COMPACT | {"delete.retention.ms": "-1"}
    assert next_run(first_run(forever), forever, 10**12).action == "continue"


@pytest.mark.parametrize(
    ("epoch", "start", "end", "batch", "action"),
    [
        (10, 0, 5, {"base_offset": 6}, "recopy"),
        (10, 0, 9, {"base_offset": 9, "last_offset_delta": 2}, "recopy"),
        (9, 0, 5, {"base_offset": 6}, "continue"),
        (10, 0, 5, {"base_offset": 5}, "continue"),
        (10, 0, 10, {"base_offset": 10}, "continue"),
        (10, 5, 5, {"base_offset": 6}, "continue"),
    ],
    ids=["gap", "gap in a batch", "same leader", "no gap", "newer records", "copy is deleted"],
)
def test_old_compacted_records_must_come_from_one_leader(epoch, start, end, batch, action):
    [copy] = first_run(COMPACT).partitions
    copy.kafka = log(0, 10, 10)
    assert copy.record_origin(Translation(0))
    copy.end, copy.kafka, translation = end, SourceLog(Leader(1, epoch), start, 20, 20), Translation(end)
    translation.add_fetched(kafka_batch(sample(2), **batch), (), 0)
    translation.epochs.clear()
    assert copy.record_origin(translation) == (action == "recopy" or start == end)
    assert next_run(copy.topic, COMPACT).action == action


@pytest.mark.parametrize(
    ("start", "end", "offsets", "action", "warns"),
    [
        (0, 10, [10, 12], "continue", False),
        (0, 10, [11], "recopy", False),
        (0, 10, [10, 13], "recopy", False),
        (0, 5, [8, 10], "continue", True),
        (0, 5, [8, 11], "recopy", True),
        (12, 10, [14], "continue", False),
    ],
    ids=["no gap", "gap at the end", "later gap", "old gap", "old and new gaps", "copy is deleted"],
)
def test_the_log_shows_a_compaction_that_the_settings_hide(start, end, offsets, action, warns):
    [first] = first_run().partitions
    first.kafka = log(0, 10, 10)
    first.record_origin(Translation(0))
    copy = next_run(first.topic).partitions[0]
    copy.end, copy.kafka, translation = end, log(start, 20, 20), Translation(end)
    translation.add_fetched(b"".join(kafka_batch(sample(2), base_offset=offset) for offset in offsets), (), 0)
    translation.epochs.clear()
    assert copy.record_origin(translation) == (action == "recopy" or warns or start > end)
    assert (next_run(copy.topic).action, copy.topic.state.resumed_in_gaps) == (action, warns)


def test_saved_epochs_cover_any_prefix_of_an_append():
    state = TopicState("t", 0)
    assert state.add_epochs(0, 0, [(1, 0), (3, 10)])
    assert [state.last_epoch(0, end) for end in (0, 1, 10, 11)] == [-1, 1, 1, 3]
    assert not state.add_epochs(0, 20, [(3, 20)])
    assert state.add_epochs(0, 10, [(1, 10)])  # epoch 3 was never appended, and Kafka has lost it
    assert state.last_epoch(0, 11) == 1


@pytest.mark.parametrize(
    ("kafka", "error"),
    [
        (log(0, 10, 10, 10), type(None)),
        (log(0, 12, 12, 10), errors.OffsetConflict),
        (log(15, 20, 20), errors.OffsetConflict),
        (log(0, 10, 12, 12), errors.InvalidTransactionState),
        (log(0, 9, 9, 10), errors.LogTruncated),
        (log(0, 20, 20, 9), errors.LogTruncated),
        (log(0, 10, 10), errors.LogTruncated),
    ],
)
def test_a_copy_of_ten_records(kafka, error):
    [copy] = first_run().partitions
    copy.end, copy.topic.state.epochs = 10, {0: [(3, 0)]}
    assert type(copy.observe(kafka) or copy.blocker()) is error


def test_records_after_the_finish_are_noticed_even_if_flyq_is_ahead():
    first = first_run()
    first.state.final_ends = [10]
    old, added = next_run(first, incomplete=False).partitions
    old.end = 50
    assert old.observe(log(0, 10, 10)) is added.observe(log(0, 0, 0)) is None
    assert "offsets 10 to 11" in old.observe(log(12, 12, 12)).message
    assert "offsets 0 to 0" in added.observe(log(0, 1, 1)).message


def planned(entry, existing=None, allow=False, name="g", **group):
    copy = next_run(first_run()).partitions[0]
    copy.kafka = log(0, 10, 10)
    plan = plan_group(
        SourceGroup(name, offsets={TP: entry}, **group), {TP: copy}, existing, allow_unfinished_jobs=allow
    )
    return [(reset.offset, reset.metadata, reset.leader_epoch) for reset in plan.resets], len(plan.omissions)


def test_offsets():
    assert planned(SourceOffset(4, "é")) == ([(4, "é".encode(), -1)], 0)
    assert planned(SourceOffset(4, "é" * 4096)) == ([(4, b"", -1)], 1)
    assert planned(SourceOffset(4), ExportedGroup(b"g", 1, {}, [ExportedOffset(9, 0, 4)])) == ([], 0)
    for drained in SourceOffset(10), SourceOffset(4, lag=0):
        assert planned(drained, share=True) == ([(10, b"", -1)], 0)
    assert planned(SourceOffset(4, lag=1), share=True, allow=True) == ([(4, b"", -1)], 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"active": True}, "members in Kafka"),
        ({"share": True}, "unfinished jobs in t-0"),
        ({"name": "g" * 256}, "255 bytes"),
        ({"error": errors.NotAuthorized("denied")}, "denied"),
        ({"entry": SourceOffset(-1, pending=True)}, "open transaction"),
        ({"existing": ExportedGroup(b"g", 1, {}, [])}, "members in FlyQ"),
        ({"existing": ExportedGroup(b"g", 0, {}, [], share=True)}, "another type"),
    ],
)
def test_groups_that_prevent_finishing(arguments, message):
    with pytest.raises(errors.FlyqError, match=message):
        planned(**{"entry": SourceOffset(4)} | arguments)


def test_broker_settings():
    listed = {("log.retention.hours", "2160"), ("num.partitions", "6"), ("offsets.retention.minutes", "129600")}
    hidden = {(key, "1") for key in ("listeners", "node.id", "num.io.threads", "ssl.client.auth", "log.dirs")}
    retention_ms, omissions = plan_broker_settings(listed | hidden)
    assert (retention_ms, [item.name for item in omissions]) == (90 * 86_400_000, sorted(map("=".join, listed)))
    for minutes, days in (["60"], None), (["14400", "28800"], 20), ([str(2**31 - 1)], 3650):
        retention_ms, omissions = plan_broker_settings(("offsets.retention.minutes", value) for value in minutes)
        assert (retention_ms, len(omissions)) == (days and days * 86_400_000, len(minutes))


def test_offset_retention_is_for_consumer_groups_without_their_own():
    def configs(existing=None, **group):
        return plan_group(SourceGroup("g", **group), {}, existing, allow_unfinished_jobs=False, retention_ms=9).configs

    assert configs() == configs(ExportedGroup(b"g", 0, {"assignor": "range"}, [])) == {"offsets.retention.ms": "9"}
    assert configs(share=True) == configs(ExportedGroup(b"g", 0, {"offsets.retention.ms": "5"}, [])) == {}


def test_an_unusable_state_file_is_refused(tmp_path):
    def use(path):
        with StateFile(str(path)).opened(write=True):
            pass

    path = tmp_path / "state"
    with StateFile(str(path)).opened(write=True), pytest.raises(errors.DataFolderLocked, match="another import"):
        use(path)
    path.write_text('{"name": "another file"}')
    with pytest.raises(errors.CorruptState, match="not the state file"):
        use(path)
    with pytest.raises(errors.StorageFailed, match="--state"):
        use(tmp_path / "missing" / "state")


def test_tiered_storage_is_copied_only_into_a_cluster_with_a_store():
    settings = {key: Setting(value) for key, value in effective_values({}).items() if key in ALWAYS_COPIED}
    settings |= {"remote.storage.enable": Setting("true"), "local.retention.ms": Setting("5")}
    for has_store, expected in ((True, ["true", "5"]), (False, [None, None])):
        copied, omissions = translate_settings("t", settings, {}, has_store=has_store)
        assert [copied.get("remote.storage.enable"), copied.get("local.retention.ms")] == expected
        assert len(omissions) == (0 if has_store else 2)
