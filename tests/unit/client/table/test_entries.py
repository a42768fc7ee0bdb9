"""A table's contents and size depend only on each partition's records, and its progress waits for gaps."""

from random import Random

import pytest

from flyq.client.consumer.compacted import may_lack_tombstones
from flyq.client.records import ConsumerRecord
from flyq.client.table.entries import Entries, KeysMayRepeat
from flyq.client.table.progress import Progress
from flyq.model.messages.compaction import CompactionInfo
from tests.support.seed import FIRST


@pytest.mark.parametrize("seed", range(FIRST, FIRST + 5))
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("decodes", [False, True])
def test_the_order_of_the_partitions_does_not_matter(seed, partitions, decodes):
    random, expected, logs, placed = Random(seed), {}, [[] for _ in range(partitions)], set()
    for time in range(200):
        key, partition = b"k" * random.randrange(20), random.randrange(partitions)
        expected[key] = random.choice([None, bytes(random.randrange(50))])
        logs[partition].append(ConsumerRecord("t", partition, time, time, key, expected[key]))
        placed.add((key, partition))
    entries = Entries(partitions, decodes_values=decodes, compares_partitions=True)
    while logs := [log for log in logs if log]:
        record = random.choice(logs).pop(0)
        entries.apply([record], [(record.key, [record.value])] if decodes else None, None)
    live = {key: value for key, value in expected.items() if value is not None}
    assert entries.values == {key: [value] if decodes else value for key, value in live.items()}
    versions = 200 * len(placed) if partitions > 1 else 0
    assert entries.size == sum(len(key) + len(value) + 130 for key, value in live.items()) + versions


def test_a_key_in_two_partitions_is_noticed():
    with pytest.raises(KeysMayRepeat):
        Entries(2).apply([ConsumerRecord("t", partition, 0, 0, b"a", b"") for partition in (0, 1)], None, None)


def test_a_gap_needs_its_replacement_and_a_check():
    progress = Progress(0)
    progress.advance(5, records=5, high_watermark=20)
    assert (progress.complete, progress.verified) == (5, 5)
    progress.advance(10, records=4, high_watermark=20)
    assert (progress.complete, progress.verified) == (5, 5)
    progress.advance(20, records=10, high_watermark=22)
    assert (progress.complete, progress.verified) == (20, 5)
    progress.advance(22, records=1, high_watermark=22)
    progress.verify(20)
    assert (progress.complete, progress.verified) == (22, 20)
    progress.advance(23, records=1, high_watermark=23)
    progress.verify(22)
    assert progress.verified == 23


@pytest.mark.parametrize(
    ("horizon", "compacted_to", "expected"), [(10, 50, False), (11, 50, True), (None, 10, False), (None, 11, True)]
)
def test_a_broker_that_reports_no_horizon_is_judged_by_its_compaction(horizon, compacted_to, expected):
    info = CompactionInfo(state="clean", compacted_to=compacted_to, tombstone_horizon=horizon)
    assert may_lack_tombstones(10, [info]) is expected
    assert may_lack_tombstones(10, [info, None])
