"""The bounds on how long a record has been stored."""

from flyq.broker.monitoring.groups.arrivals import MAX_SAMPLES, Arrivals


def stored(ends, offsets, known_partitions=1, bound=Arrivals.most_seconds):
    arrivals = Arrivals({1: known_partitions}, 0)
    for second, end in enumerate(ends, 1):
        list(arrivals.sample([((1, 0), end)], {1: 1}, second * 1000))
    return [bound(arrivals, (1, 0), offset, 100_000) for offset in offsets]


def test_a_record_arrived_after_the_last_sample_without_it():
    assert stored([5, 5, 8], [4, 5, 7, 8]) == [None, 98, 98, 97]


def test_a_new_topic_began_empty():
    assert stored([], [0], 0) == stored([5], [4], 0) == [100]


def test_truncated_records_arrive_again():
    assert stored([2, 9, 4], [3, 5]) == [99, 97]


def test_old_samples_are_dropped():
    assert stored(range(MAX_SAMPLES + 1), [0, 1]) == [None, 98]


def test_a_new_replica_that_opens_after_a_sample_began_empty():
    arrivals = Arrivals({}, 0)
    list(arrivals.sample([], {1: 1}, 1_000))
    assert arrivals.most_seconds((1, 0), 0, 100_000) == 100
    list(arrivals.sample([((1, 0), 5)], {1: 1}, 2_000))
    assert arrivals.most_seconds((1, 0), 0, 100_000) == 100


def test_a_record_arrived_before_the_first_sample_with_it():
    assert stored([5, 5, 8, 8], [4, 5, 7, 8], bound=Arrivals.least_seconds) == [99, 97, 97, 0]
    assert stored([2, 9, 4], [1, 5], bound=Arrivals.least_seconds) == [99, 0]
    assert stored(range(1, MAX_SAMPLES + 3), [0], bound=Arrivals.least_seconds) == [97]


def test_only_the_added_partitions_began_empty():
    arrivals = Arrivals({1: 1}, 0)
    list(arrivals.sample([], {1: 2}, 1_000))
    assert [arrivals.first_after((1, number), 0) for number in range(3)] == [None, 0, 0]


def test_a_replica_that_opens_after_several_samples_began_empty_before_the_first():
    arrivals = Arrivals({}, 0)
    for now_ms in (1_000, 2_000):
        list(arrivals.sample([], {1: 1}, now_ms))
    assert arrivals.most_seconds((1, 0), 0, 100_000) == 100
