"""Which files are merged, over long schedules of backups."""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import repeat

import pytest

from flyq.backup.creating.merge_plan import MAX_MERGED_BYTES, plan_merges
from flyq.backup.manifest import DataFile, PartitionBackup
from flyq.model.limits import KIB, MIB

HOURS_PER_YEAR = 8760
ENTRY_BYTES = 160


class Schedule:
    """The backups of one partition, which gets one offset per run. Its topic keeps the newest `retained` offsets."""

    def __init__(self, retained: int = HOURS_PER_YEAR) -> None:
        self.partition, self._retained = PartitionBackup(0, []), retained
        self.record_bytes = self.merged_bytes = self.manifest_bytes = self.most_files = 0

    def run(self, sizes: Iterable[int]) -> Schedule:
        partition = self.partition
        for size in sizes:
            if size:
                partition.files.append(DataFile("", partition.end_offset, partition.end_offset + 1, 0, size=size))
                partition.start_offset = max(0, partition.end_offset - self._retained)
                partition.files = [file for file in partition.files if file.next_offset > partition.start_offset]
            for _, group in plan_merges({0: partition}):
                merged = DataFile("", group[0].base_offset, group[-1].next_offset, 0, size=sum(f.size for f in group))
                assert merged.size <= MAX_MERGED_BYTES
                partition.replace_files(merged)
                self.merged_bytes += merged.size
            partition.count_listing()
            self.record_bytes += size
            self.manifest_bytes += ENTRY_BYTES * len(partition.files)
            self.most_files = max(self.most_files, len(partition.files))
        return self


def small_files(count: int) -> PartitionBackup:
    return PartitionBackup(0, [DataFile("", offset, offset + 1, 0, size=100, listings=1) for offset in range(count)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "files", "manifests", "merged"), [(100, 7, 7.2, 12), (KIB, 17, 1.5, 5.3), (10 * KIB, 59, 0.5, 2)]
)
def test_a_year_of_hourly_backups_stays_within_the_documented_sizes(size, files, manifests, merged):
    year = Schedule().run(repeat(size, HOURS_PER_YEAR))
    assert year.most_files <= files
    assert year.manifest_bytes <= manifests * year.record_bytes
    assert year.merged_bytes <= merged * year.record_bytes


@pytest.mark.parametrize("seed", range(3))
def test_irregular_traffic_takes_space_in_proportion_to_its_records(seed):
    rng = random.Random(seed)
    sizes = [rng.choice([0, 0, 100, 100, 100, 3 * KIB, 20 * KIB]) for _ in range(1000)]
    schedule = Schedule().run(sizes)
    assert schedule.manifest_bytes + schedule.merged_bytes < 5 * schedule.record_bytes
    assert sum(file.size for file in schedule.partition.files) == sum(sizes)


def test_large_files_that_soon_expire_are_never_stored_twice():
    assert Schedule(retained=168).run(repeat(100 * KIB, 400)).merged_bytes == 0


def test_an_idle_partition_ends_with_one_file():
    schedule = Schedule().run(repeat(10 * KIB, 15))
    assert len(schedule.partition.files) == 15
    assert len(schedule.run(repeat(0, 100)).partition.files) == 1
    assert schedule.merged_bytes == schedule.record_bytes


def test_small_files_between_large_ones_are_merged():
    schedule = Schedule().run([5 * MIB, *repeat(10 * KIB, 5), 5 * MIB, *repeat(0, 50)])
    assert [file.size for file in schedule.partition.files] == [5 * MIB, 50 * KIB, 5 * MIB]


def test_merged_files_have_a_size_limit():
    partition = PartitionBackup(0, [DataFile("", n, n + 1, 0, size=3 * MIB, listings=10**6) for n in range(5)])
    assert [group for _, group in plan_merges({0: partition})] == [partition.files[:2], partition.files[2:4]]


def test_deleted_records_leave_the_backups():
    schedule = Schedule(retained=20)
    for _ in range(200):
        partition = schedule.run([100]).partition
        assert partition.start_offset - partition.files[0].base_offset < 20


def test_a_backlog_is_merged_in_limited_steps_with_the_longest_first():
    planned = plan_merges({"short": small_files(5), "long": small_files(900), "medium": small_files(500)})
    assert [(key, len(group)) for key, group in planned] == [("long", 900), ("medium", 112)]


def test_the_limit_grows_with_the_number_of_partitions():
    assert len(plan_merges(dict.fromkeys(range(2000), small_files(4)))) == 2000
