"""Which groups are new, and how many attempts a queue has failed since its last success."""

from collections import Counter

import pytest

from flyq.groups import progress
from flyq.groups.progress import NewGroups, QueueFailures
from flyq.metadata.image.group_image import GroupState, OffsetEntry
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.reports.group_lag import GROUP_LATE_SECONDS

NOW = 1_000
LATE = NOW + GROUP_LATE_SECONDS * 1000 + 1
WITHOUT_OFFSETS = GroupState()
WITH_OFFSET = GroupState(offsets=PersistentMap([((1, 0), OffsetEntry(5, 1, b"", 1, b"", 0, 1, 0))]))


@pytest.mark.parametrize(("before", "is_new"), [(None, True), (WITHOUT_OFFSETS, True), (WITH_OFFSET, False)])
def test_a_group_is_new_from_its_first_offset(before, is_new):
    groups = NewGroups()
    groups.changed(b"g", before, WITH_OFFSET, NOW)
    assert groups.is_new(b"g", NOW) == is_new


@pytest.mark.parametrize("after", [None, WITHOUT_OFFSETS])
def test_a_group_that_loses_its_offsets_is_forgotten(after):
    groups = NewGroups()
    groups.changed(b"g", None, WITH_OFFSET, NOW)
    groups.changed(b"g", WITH_OFFSET, after, NOW)
    assert (groups.is_new(b"g", NOW), groups.started_ms(b"g")) == (False, 0)


def test_the_oldest_of_too_many_new_groups_is_forgotten(monkeypatch):
    monkeypatch.setattr(progress, "MAX_NEW_GROUPS", 2)
    groups = NewGroups()
    for name in (b"a", b"b", b"c"):
        groups.changed(name, None, WITH_OFFSET, NOW)
    assert [groups.is_new(name, NOW) for name in (b"a", b"b", b"c")] == [False, True, True]


def test_a_late_gain_does_not_make_a_group_new_again():
    groups = NewGroups()
    groups.changed(b"g", None, WITH_OFFSET, NOW)
    list(groups.sample({b"g": {(1, 0): 50}}, NOW))
    list(groups.sample({b"g": {(1, 0): 10}}, LATE))
    assert not groups.is_new(b"g", LATE)


def test_a_queue_that_has_never_succeeded_counts_all_its_failures_at_once():
    failures = QueueFailures(lambda: {(b"q", "accepted"): 0, (b"q", "released"): 2, (b"q", "expired"): 1})
    failures.sample(NOW)
    assert failures.failed_attempts(b"q", NOW) == 3


def test_failures_count_from_the_latest_success_once_that_is_old():
    outcomes = Counter()
    failures = QueueFailures(lambda: outcomes)
    for _ in range(2):
        outcomes.update({(b"q", "accepted"): 1, (b"q", "released"): 5})
        failures.sample(NOW)
    outcomes[b"q", "released"] += 3
    assert failures.failed_attempts(b"q", NOW) is None
    assert failures.failed_attempts(b"q", LATE) == 3
