"""What may leave the disks, and why (U6, U12, U15)."""

import pytest

from flyq.model.disk_space import shortfall
from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteObject
from flyq.remote import eviction
from flyq.remote.eviction import Demand, Evictable, Reason, StoreStatus, evictable_records, share_shortfalls
from tests.support.storage.tiers import tiers

THREE = tiers([16, 32, 48], [0, 20, 40, 50], retention_ms=-1)
LIMITED = tiers([16, 32, 48], [0, 20, 40, 50], local_retention_bytes=25 * MIB)
FIRST, SECOND, THIRD = THREE.remote.objects()


def decide(both=THREE, *, start=0, store=StoreStatus.AVAILABLE, lost=(), **demand):
    """Return the reason, the new local start, and the ends of the objects to confirm."""
    found = eviction.decide_eviction(both, Demand(start, **demand), store, lost)
    assert found.reason.evicts == (found.offset > start)
    return found.reason, found.offset, [row.end for row in found.rows]


NOT_DUE = Reason.NOT_DUE, 0, []
OBJECT_LOST = Reason.OBJECT_LOST, 0, []


def test_an_eviction_ends_with_an_object():
    assert decide() == NOT_DUE
    assert decide(LIMITED) == (Reason.LOCAL_LIMIT, 32, [16, 32])
    assert decide(LIMITED, start=16) == (Reason.LOCAL_LIMIT, 32, [32])
    assert decide(LIMITED, start=20) == decide(LIMITED, start=32) == NOT_DUE
    assert decide(low_disk_offset=16) == (Reason.LOW_DISK, 16, [16])
    assert decide(LIMITED, start=16, low_disk_offset=16) == (Reason.LOCAL_LIMIT, 32, [32])


def test_a_due_segment_is_evicted_in_part_only_once_its_uploads_have_ended():
    due = tiers([16, 20, 32], [0, 20, 34, 35], local_retention_bytes=0)
    assert [decide(due, is_uploading=flag)[1] for flag in (True, False)] == [20, 32]


def test_a_restore_evicts():
    restoring = tiers([20, 32], [0, 20, 40], timestamp=1, retention_ms=3_600_000, restore_incomplete="true")
    assert decide(restoring)[1] == 20


def test_an_object_waits_for_the_high_watermark():
    assert decide(THREE._replace(high_watermark=47), low_disk_offset=47)[1] == 32
    assert decide(THREE._replace(high_watermark=15), low_disk_offset=15) == NOT_DUE


def test_an_eviction_stops_at_a_lost_object_or_row():
    assert decide(low_disk_offset=48, lost=[SECOND]) == (Reason.LOW_DISK, 16, [16])
    assert decide(low_disk_offset=48, lost=[SECOND], start=16) == OBJECT_LOST
    assert decide(low_disk_offset=48, lost=[SECOND], start=32) == (Reason.LOW_DISK, 48, [48])
    remote = THREE.remote.with_object(RemoteObject(48, 50, 0, 0, 0, 0, 0), (), False)
    assert decide(THREE._replace(remote=remote), start=48, low_disk_offset=50) == OBJECT_LOST


def test_skipped_offsets_need_only_the_objects_of_local_records():
    assert decide(records_end=16, lost=[SECOND]) == (Reason.SKIPPED_OFFSETS, 48, [16])
    assert decide(records_end=17, lost=[SECOND]) == (Reason.SKIPPED_OFFSETS, 16, [16])
    assert decide(records_end=20, lost=[SECOND], start=20, store=StoreStatus.FAILING)[1:] == (48, [])


def test_deleted_offsets_are_skipped_without_a_confirmation():
    deleted = THREE._replace(remote=THREE.remote.with_start(48))
    assert decide(deleted, records_end=20) == (Reason.SKIPPED_OFFSETS, 48, [])


def test_only_an_unreachable_store_is_trusted_and_only_for_what_is_urgent():
    waits, unreachable = (Reason.STORE_UNAVAILABLE, 0, []), StoreStatus.UNREACHABLE
    assert decide(LIMITED, store=unreachable) == decide(low_disk_offset=16, store=StoreStatus.FAILING) == waits
    assert decide(LIMITED, low_disk_offset=16, store=unreachable) == (Reason.LOW_DISK, 16, [])
    assert decide(records_end=48, store=unreachable) == (Reason.SKIPPED_OFFSETS, 48, [])
    assert decide(low_disk_offset=48, store=unreachable, lost=[FIRST]) == OBJECT_LOST


@pytest.mark.parametrize("limit", ["STEP_OBJECTS", "STEP_BYTES"])
@pytest.mark.parametrize(("target", "offset"), [(48, 32), (16, 16)])
def test_a_large_eviction_proceeds_by_segments(monkeypatch, limit, target, offset):
    monkeypatch.setattr(eviction, limit, 1)
    assert decide(low_disk_offset=target)[1] == offset


def test_a_small_eviction_spans_segments():
    assert decide(tiers([2, 4, 6], [0, 2, 4, 6]), low_disk_offset=6)[1] == 6


@pytest.mark.parametrize(
    ("both", "start", "lost", "expected"),
    [
        (THREE, 0, [], [(20, 20), (40, 20), (48, 8)]),
        (THREE, 20, [FIRST], [(40, 20), (48, 8)]),
        (THREE, 0, [THIRD], [(20, 20), (32, 12)]),
        (THREE, 18, [SECOND], []),
        (THREE._replace(high_watermark=10), 0, [], [(10, 10)]),
    ],
)
def test_a_low_disk_counts_only_segments_that_can_be_evicted(both, start, lost, expected):
    found = evictable_records(both, start, lost, "p", 1, [1])
    assert [(it.end, it.size // MIB) for it in found if it.replicas] == expected


@pytest.mark.parametrize(
    ("shortfalls", "start", "lost", "offset"),
    [
        ({2: 2}, 0, [], 16),
        ({2: 16, 3: 17}, 0, [], 32),
        ({2: 2}, 16, [], 32),
        ({2: 99}, 0, [], 48),
        ({2: 99}, 0, [THIRD], 32),
        ({2: 2}, 0, [FIRST], None),
        ({1: 2, 2: 2}, 0, [], 48),
    ],
)
def test_a_follower_frees_only_the_objects_that_it_needs_of_a_leaders_large_segment(shortfalls, start, lost, offset):
    log = evictable_records(tiers([16, 32, 48], [0, 50]), start, lost, "p", 1, [1, 2, 3])
    assert share_shortfalls({broker: mib * MIB for broker, mib in shortfalls.items()}, [log]).get("p") == offset


@pytest.mark.parametrize(
    ("shortfalls", "offsets"),
    [
        ({}, {}),
        ({1: 1}, {"a": 1}),
        ({1: 10}, {"a": 1}),
        ({1: 11}, {"a": 1, "b": 1}),
        ({1: 21}, {"a": 2, "b": 1}),
        ({1: 999}, {"a": 3, "b": 3}),
        ({3: 11}, {"b": 2}),
        ({1: 1, 2: 1}, {"a": 1}),
        ({2: 1, 3: 1}, {"a": 1, "b": 1}),
    ],
)
def test_low_disks_free_only_their_oldest_segments(shortfalls, offsets):
    logs = [
        [Evictable(10 * end + delay, name, replicas, end, 10) for end in (1, 2, 3)]
        for name, replicas, delay in (("b", [1, 3], 5), ("a", [1, 2], 0))
    ]
    assert share_shortfalls(shortfalls, logs) == offsets


def test_a_shortfall_has_a_margin():
    assert [shortfall(free, 1000) for free in (0, 148, 900)] == [160, 12, 10]
