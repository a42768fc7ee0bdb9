"""What a leader uploads and deletes (U4, U6, U7, U12)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.remote import planner
from flyq.remote.planner import UploadPlanner
from flyq.storage.files.log_types import SegmentInfo
from flyq.storage.segment.epochs import EpochEntry, LeaderEpochCache
from tests.support.storage.tiers import HOUR, NOW, tiers


def test_bytes_that_are_in_both_tiers_count_once():
    assert planner.retention_start(tiers([16, 32], [0, 20, 40], retention_bytes=30 * MIB)) == 0
    assert planner.retention_start(tiers([16, 32], [0, 32, 50], retention_bytes=30 * MIB)) == 16


def test_retention_passes_the_uploads_but_waits_for_a_backfill():
    old = {"timestamp": 1, "retention_ms": HOUR}
    assert planner.retention_start(tiers([16], [0, 20, 30, 40], uploaded_ms=NOW - HOUR, **old)) == 30
    assert planner.retention_start(tiers([16], [0, 20, 30, 40], **old)) == 0


def test_records_do_not_expire_because_the_clock_was_slow_at_their_upload():
    slow = {"uploaded_ms": 1, "retention_ms": HOUR}
    assert planner.retention_start(tiers([16], [0, 20], **slow)) == 0
    assert planner.retention_start(tiers([16], [0, 20], timestamp=NOW + 9 * HOUR, **slow)) == 16


def test_a_restore_does_not_delete():
    restoring = tiers([16, 32], [0, 20, 40], timestamp=1, uploaded_ms=1, retention_ms=HOUR, restore_incomplete="true")
    assert planner.retention_start(restoring) == 0


@pytest.mark.parametrize(("end", "local_ms", "uploads"), [(16, -1, True), (15, -1, False), (4, 1, True), (3, 1, False)])
def test_a_remainder_needs_four_mebibytes_and_a_due_eviction(end, local_ms, uploads):
    old = tiers([], [0, end, end + 1], timestamp=1, retention_ms=-1, local_retention_ms=local_ms)
    old = old._replace(segments=old.segments[:1])
    assert (UploadPlanner().next_upload(old) is not None) == uploads


def test_a_short_read_is_repeated_only_when_it_will_succeed():
    uploads = UploadPlanner()
    uploads.found_too_little(uploads.next_upload(tiers([16], [0, 20])), 4 * MIB, 20)
    assert uploads.next_upload(tiers([16], [0, 31])) is None and uploads.backlog_bytes(tiers([16], [0, 31])) == 15 * MIB
    blocked = tiers([16], [0, 32])._replace(last_stable_offset=18)
    uploads.found_too_little(uploads.next_upload(blocked), 16 * MIB, 32)
    assert uploads.next_upload(blocked) is None and uploads.next_upload(tiers([16], [0, 32])) is not None


@pytest.mark.parametrize(
    ("start", "end", "epochs", "reuses", "stale_end"),
    [
        (0, 30, [(1, 0), (3, 10)], False, 20),
        (0, 15, [(1, 0), (3, 10)], True, 20),
        (0, 30, [(1, 0), (4, 8)], True, 20),
        (20, 30, [(4, 8)], False, 20),
        (0, 30, [(1, 0), (2, 8), (5, 27)], True, 27),
    ],
)
def test_a_log_must_continue_the_uploaded_epochs(start, end, epochs, reuses, stale_end):
    remote = RemoteLog("p", 0, 0).with_object(RemoteObject(0, 20, 0, 0, 1, 1, 1), [(1, 0), (3, 10)], False)
    cache = LeaderEpochCache(None, "", tuple(EpochEntry(*pair) for pair in epochs))
    log = SimpleNamespace(log_start_offset=start, log_end_offset=end, leader_epochs=cache)
    assert (planner.would_reuse_offsets(log, remote), max(20, planner.stale_tail_end(log, remote))) == (
        reuses,
        stale_end,
    )


@pytest.mark.parametrize(
    ("kib", "age_ms", "uploads"), [(63, HOUR, False), (64, HOUR, True), (1023, 1, False), (1024, 1, True)]
)
def test_a_low_disk_uploads_small_remainders_but_not_often(kib, age_ms, uploads):
    low = tiers([16], [16, 17], uploaded_ms=NOW - age_ms, disk_low=True)
    low = low._replace(segments=[SegmentInfo(16, 17, kib * 1024, NOW, False)])
    assert (UploadPlanner().next_upload(low) is not None) == uploads


@pytest.mark.parametrize(("step_ms", "stable", "end"), [(24 * HOUR, 18, 3), (24 * HOUR, 2, 18), (1000, 18, 18)])
def test_an_object_ends_with_its_segment_unless_the_next_expires_with_it(step_ms, stable, end):
    segments = [SegmentInfo(3 * n, 3 * n + 3, 3 * MIB, NOW + n * step_ms, n < 5) for n in range(6)]
    planned = tiers([], [0, 18], segment_ms=24 * HOUR)._replace(segments=segments, last_stable_offset=stable)
    upload = UploadPlanner().next_upload(planned)
    assert (upload.segments[-1].next_offset, upload.stable) == (end, min(stable, end))
    assert upload.min_bytes == (1 if end == 3 else 16 * MIB)


@pytest.mark.parametrize(("first_end", "end"), [(23, 23), (8, 8), (7, 40)])
def test_an_object_ends_with_a_large_segment_so_that_its_eviction_spares_the_next(first_end, end):
    uploaded = [16] if first_end > 16 else []
    assert UploadPlanner().next_upload(tiers(uploaded, [0, first_end, 40], retention_ms=-1)).stable == end


def test_a_backfill_waits_no_longer_than_a_segment_would():
    uploaded = {"timestamp": 1, "uploaded_ms": NOW - 2000, "retention_ms": HOUR}
    assert [planner.retention_start(tiers([16], [0, 20], segment_ms=ms, **uploaded)) for ms in (1000, 3000)] == [16, 0]


@pytest.mark.parametrize(
    ("start", "end", "epochs", "stale_end"),
    [(21, 30, [(1, 0)], 20), (0, 30, [(4, 25)], 20), (0, 25, [(1, 0), (4, 28)], 25)],
)
def test_a_stale_tail_lies_within_the_log_and_begins_at_the_uploads(start, end, epochs, stale_end):
    remote = RemoteLog("p", 0, 0).with_object(RemoteObject(0, 20, 0, 0, 1, 1, 1), [(3, 0)], False)
    cache = LeaderEpochCache(None, "", tuple(EpochEntry(*pair) for pair in epochs))
    log = SimpleNamespace(log_start_offset=start, log_end_offset=end, leader_epochs=cache)
    assert planner.stale_tail_end(log, remote) == stale_end


def test_the_size_limit_applies_without_a_time_limit():
    assert planner.retention_start(tiers([16, 32], [0, 32, 50], retention_ms=-1, retention_bytes=30 * MIB)) == 16


@pytest.mark.parametrize(
    ("limits", "due"),
    [
        ({"retention_ms": -1}, 0),
        ({"local_retention_ms": 3 * HOUR}, 0),
        ({"local_retention_ms": HOUR}, 30),
        ({"local_retention_bytes": 25 * MIB}, 10),
    ],
)
def test_only_a_local_limit_that_is_exceeded_evicts(limits, due):
    assert planner.local_limit_offset(tiers([30], [0, 10, 20, 30, 40], timestamp=NOW - 2 * HOUR, **limits)) == due


@pytest.mark.parametrize("uploaded", [[], [16]], ids=["no object", "an object from the future"])
def test_a_low_disk_does_not_wait_without_a_recent_upload(uploaded):
    base = sum(uploaded)
    low = tiers(uploaded, [base, base + 1], uploaded_ms=NOW + 1, disk_low=True)
    assert UploadPlanner().next_upload(low._replace(segments=[SegmentInfo(base, base + 1, 64 * 1024, NOW, False)]))


@pytest.mark.parametrize("local_ms", [-1, 1])
def test_an_object_is_no_larger_than_a_segment(local_ms):
    small = tiers([], [0, 2, 3], timestamp=1, retention_ms=-1, local_retention_ms=local_ms, segment_bytes=2 * MIB)
    upload = UploadPlanner().next_upload(small._replace(last_stable_offset=1))
    assert (upload.min_bytes, upload.max_bytes) == (2 * MIB, 2 * MIB)


def test_nothing_is_uploaded_until_a_record_beyond_the_uploads_is_stable():
    assert UploadPlanner().next_upload(tiers([16], [0, 40])._replace(last_stable_offset=16)) is None


@pytest.mark.parametrize(("size", "next_offset"), [(4 * MIB, 20), (16 * MIB, 99)])
def test_a_short_read_does_not_delay_the_upload_after_the_next(size, next_offset):
    uploads = UploadPlanner()
    uploads.found_too_little(uploads.next_upload(tiers([16], [0, 20])), size, next_offset)
    assert uploads.next_upload(tiers([16, 32], [32, 48])) is not None
