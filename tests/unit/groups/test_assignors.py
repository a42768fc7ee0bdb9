"""Assignors give every partition to a subscriber, evenly, and move as few partitions as possible."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.groups.assignors import ASSIGNORS, Assignment, Candidate, assign_range, assign_sticky, assign_uniform
from flyq.model.errors import InvalidConfig

NAMES = ["range", "sticky", "uniform"]


def member(name: int, topics: frozenset[int], assigned: frozenset[tuple[int, int]] = frozenset()) -> Candidate:
    member_id = b"m%03d" % name
    return Candidate(member_id, member_id, topics, assigned)


@st.composite
def situations(draw: st.DrawFn, *, alike: bool = False) -> tuple[list[Candidate], dict[int, int]]:
    """Members with some assignment from before, in which no partition is twice."""
    topics = draw(st.dictionaries(st.integers(1, 5), st.integers(1, 12), max_size=5))
    everything = frozenset(topics)
    subscriptions = st.just(everything) if alike else st.frozensets(st.sampled_from(sorted(topics) or [0]), max_size=5)
    found: list[Candidate] = []
    left = [(t, n) for t in range(1, 6) for n in range(14)]
    random.Random(draw(st.integers())).shuffle(left)
    for name in range(draw(st.integers(1, 8))):
        count = draw(st.integers(0, 20))
        assigned, left = frozenset(left[:count]), left[count:]
        found.append(member(name, draw(subscriptions) & everything, assigned))
    return found, topics


def check_complete(found: Assignment, members: list[Candidate], topics: dict[int, int]) -> None:
    owners = Counter(key for keys in found.values() for key in keys)
    assert set(owners.values()) <= {1}
    wanted = {t for candidate in members for t in candidate.topics}
    assert set(owners) == {(t, n) for t in wanted for n in range(topics[t])}
    assert set(found) == {candidate.member for candidate in members}
    for candidate in members:
        assert {t for t, _ in found[candidate.member]} <= candidate.topics


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@settings(deadline=None, max_examples=80)
@given(situations(), st.randoms())
def test_every_partition_goes_to_a_subscriber_in_any_order(
    name: str, situation: tuple[list[Candidate], dict[int, int]], rng: random.Random
) -> None:
    members, topics = situation
    found = ASSIGNORS.get(name)(members, topics)
    check_complete(found, members, topics)
    shuffled = list(members)
    rng.shuffle(shuffled)
    assert ASSIGNORS.get(name)(shuffled, dict(sorted(topics.items(), reverse=True))) == found


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sticky", "uniform"])
@settings(deadline=None, max_examples=80)
@given(situations())
def test_no_single_move_makes_it_more_even(name: str, situation: tuple[list[Candidate], dict[int, int]]) -> None:
    members, topics = situation
    found = ASSIGNORS.get(name)(members, topics)
    for giver in members:
        for topic_id in {t for t, _ in found[giver.member]}:
            for taker in members:
                if topic_id in taker.topics:
                    assert len(found[taker.member]) + 1 >= len(found[giver.member])


@pytest.mark.slow
@settings(deadline=None, max_examples=80)
@given(situations(alike=True))
def test_equal_subscriptions_differ_by_one_at_most_and_keep_what_they_can(
    situation: tuple[list[Candidate], dict[int, int]],
) -> None:
    members, topics = situation
    total = sum(topics.values())
    for assign in (assign_sticky, assign_uniform):
        sizes = [len(keys) for keys in assign(members, topics).values()]
        assert max(sizes) - min(sizes) <= 1
    found = assign_sticky(members, topics)
    kept = sum(len(found[c.member] & set(c.assigned)) for c in members)
    valid = sorted((sum(n < topics.get(t, 0) for t, n in c.assigned) for c in members), reverse=True)
    each, more = divmod(total, len(members))
    assert kept == sum(min(has, each + (place < more)) for place, has in enumerate(valid))


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(situations())
def test_sticky_is_stable(situation: tuple[list[Candidate], dict[int, int]]) -> None:
    members, topics = situation
    found = assign_sticky(members, topics)
    again = [c._replace(assigned=frozenset(found[c.member])) for c in members]
    assert assign_sticky(again, topics) == found


def test_sticky_moves_only_the_share_of_a_joining_or_leaving_member() -> None:
    topics = {1: 12}
    five = [member(n, frozenset(topics)) for n in range(5)]
    before = assign_sticky(five[:4], topics)
    came = assign_sticky([c._replace(assigned=before.get(c.member, set())) for c in five], topics)
    assert sum(len(before[c.member] - came[c.member]) for c in five[:4]) == 2
    went = assign_sticky([c._replace(assigned=came[c.member]) for c in five[1:]], topics)
    assert all(came[c.member] <= went[c.member] for c in five[1:])


def test_range_gives_runs_and_the_same_numbers_of_equal_topics() -> None:
    members = [member(n, frozenset({1, 2})) for n in range(3)]
    found = assign_range(members, {1: 7, 2: 7})
    assert found[b"m000"] == {(t, n) for t in (1, 2) for n in (0, 1, 2)}
    assert found[b"m002"] == {(t, n) for t in (1, 2) for n in (5, 6)}


def test_static_instances_keep_their_place() -> None:
    topics = {1: 4}
    one = [Candidate(b"x", b"instance-a", frozenset(topics), ()), Candidate(b"a", b"instance-b", frozenset(topics), ())]
    two = [Candidate(b"c", b"instance-a", frozenset(topics), ()), Candidate(b"b", b"instance-b", frozenset(topics), ())]
    assert assign_range(one, topics)[b"x"] == assign_range(two, topics)[b"c"]


def test_a_large_group_is_assigned_in_reasonable_time() -> None:
    """1,000 members, 20,000 partitions of ten topics: some tenths of a second, not minutes."""
    topics = dict.fromkeys(range(1, 11), 2000)
    members = [member(n, frozenset(range(1 + n % 3, 11))) for n in range(1_000)]
    found = assign_sticky(members, topics)
    check_complete(found, members, topics)
    assert max(map(len, found.values())) - min(map(len, found.values())) <= 1


def test_unknown_names_are_refused() -> None:
    assert ASSIGNORS.names() == NAMES
    with pytest.raises(InvalidConfig, match="sticky"):
        ASSIGNORS.get("stiky")
