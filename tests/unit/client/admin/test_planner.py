"""The replica placement planner."""

from collections import Counter
from random import Random

import pytest

from flyq.client.admin.planner import Planner
from flyq.model.errors import InvalidReplicationFactor, InvalidRequest
from flyq.model.ids import TopicPartition

TP = TopicPartition("t", 0)


def load(placement):
    return Counter(broker for replicas in placement.values() for broker in replicas)


def new_replicas(before, after):
    return sum(len(set(after[tp]) - set(before[tp])) for tp in before)


@pytest.mark.parametrize("racks", [{}, dict(enumerate("abcabc", 1))])
def test_three_to_six_to_four_brokers_with_the_fewest_moves(racks):
    before = {TopicPartition(t, p): [(p + n) % 3 + 1 for n in range(3)] for t in "ab" for p in range(12)}
    grown = Planner(racks, range(1, 7), before)
    grown.rebalance()
    assert new_replicas(before, grown.replicas) == 36
    for topic in "ab":
        assert set(load({tp: r for tp, r in grown.replicas.items() if tp.topic == topic}).values()) == {6}
    assert set(Counter(replicas[0] for replicas in grown.replicas.values()).values()) == {4}
    shrunk = Planner(racks, range(1, 5), grown.replicas)
    shrunk.drain(before, {5, 6})
    assert new_replicas(grown.replicas, shrunk.replicas) == 24 and set(load(shrunk.replicas)) == {1, 2, 3, 4}
    assert all(len({racks.get(b, b) for b in replicas}) == 3 for replicas in shrunk.replicas.values())


@pytest.mark.slow
def test_any_placement_ends_spread_balanced_and_stable():
    for rng in map(Random, range(300)):
        brokers = range(1, rng.randint(3, 9) + 1)
        racks = {b: rng.choice("abc") for b in brokers} if rng.random() < 0.5 else {}
        used = brokers[: rng.randint(3, len(brokers))]
        before = {TopicPartition(rng.choice("xyz"), p): rng.sample(used, rng.randint(1, 3)) for p in range(25)}
        planner = Planner(racks, brokers, before)
        planner.rebalance()
        for tp, replicas in planner.replicas.items():
            assert len(set(replicas)) == len(replicas) == len(before[tp])
            assert len({racks.get(b, b) for b in replicas}) == min(len(replicas), len(set(racks.values()) or brokers))
        counts = [load(planner.replicas)[b] for b in brokers]
        assert racks or max(counts) - min(counts) <= 1
        again = Planner(racks, brokers, planner.replicas)
        again.rebalance()
        assert again.replicas == planner.replicas


@pytest.mark.parametrize(
    ("replicas", "isr", "factor", "expected"),
    [([1], [1], 2, [1, 3]), ([1, 2, 3], [1, 2, 3], 2, [1, 3]), ([1, 2, 3], [2], 1, [2]), ([3, 1], [1, 3], 1, [3])],
)
def test_resizing_keeps_in_sync_replicas_then_racks_then_the_leader(replicas, isr, factor, expected):
    planner = Planner({1: "a", 2: "a", 3: "b"}, [1, 2, 3], {TP: replicas})
    planner.resize(TP, factor, isr)
    assert planner.replicas == {TP: expected}


def test_draining_never_lowers_the_replication_factor():
    with pytest.raises(InvalidReplicationFactor, match="t-0 needs 3 replicas, but only 2"):
        Planner({}, [1, 2], {TP: [1, 2, 3]}).drain([TP], [3])


def test_plans_use_only_brokers_with_room():
    before = {TopicPartition("t", p): [1] for p in range(6)}
    sizes, room = dict.fromkeys(before, 10), {1: -1, 2: 15, 3: -1, 4: 1000}
    rebalanced, drained, resized = (Planner({}, ids, before, sizes, room) for ids in ([1, 2, 3], [2, 3, 4], room))
    rebalanced.rebalance()
    assert load(rebalanced.replicas) == {1: 5, 2: 1}
    drained.drain(before, {1})
    assert load(drained.replicas) == {2: 1, 4: 5}
    for tp in before:
        resized.resize(tp, 2, [1])
    assert load(resized.replicas) == {1: 6, 2: 1, 4: 5}
    with pytest.raises(InvalidRequest, match="does not fit on the disk of broker 2 or 3"):
        Planner({}, [2, 3], before, sizes, room).drain(before, {1})


@pytest.mark.parametrize("factor", [1, 3])
def test_growing_evens_the_leaders_of_each_topic(factor):
    before = {TopicPartition(t, p): [1] for t in "abc" for p in range(6)}
    planner = Planner({}, [1, 2, 3], before)
    for tp in before:
        planner.resize(tp, factor, [1])
    planner.rebalance()
    assert list(Counter((tp.topic, r[0]) for tp, r in planner.replicas.items()).values()) == [2] * 9


@pytest.mark.parametrize("topics", ["ttt", "xyz"])
def test_leaders_pass_through_a_third_broker_instead_of_copying(topics):
    before = {TopicPartition(topics[p], p): replicas for p, replicas in enumerate(([1, 2], [1, 2], [2, 3]))}
    planner = Planner({1: "a", 2: "b", 3: "a"}, [1, 2, 3], before)
    planner.rebalance()
    assert {r[0] for r in planner.replicas.values()} == {1, 2, 3} and not new_replicas(before, planner.replicas)


def test_no_rack_keeps_three_of_five_replicas():
    racks = dict(enumerate("aaabcb", 1))
    planner = Planner(racks, racks, {TP: [1, 2, 3, 4, 5]})
    planner.rebalance()
    assert sorted(map(racks.get, planner.replicas[TP])) == [*"aabbc"]


def test_four_replicas_in_two_racks_end_two_and_two():
    racks = dict(enumerate("ababa", 1))
    shrunk, repaired = Planner(racks, racks, {TP: [1, 2, 3, 4, 5]}), Planner(racks, racks, {TP: [1, 2, 3, 5]})
    shrunk.resize(TP, 4, racks)
    repaired.rebalance()
    for planner in shrunk, repaired:
        assert sorted(map(racks.get, planner.replicas[TP])) == list("aabb")
