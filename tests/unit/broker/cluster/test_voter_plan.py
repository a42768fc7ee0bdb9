"""The steps between two sets of voters (M16)."""

from itertools import combinations, product

import pytest

from flyq.broker.cluster.voter_plan import check_brokers, check_count, plan_steps
from flyq.metadata.commands.commands import AddBroker, DrainBroker
from flyq.model.errors import InvalidRequest, NotAvailable, UnknownBroker
from tests.support.metadata.cluster import MetadataCluster

BROKERS = set(range(1, 9))


def subsets(*sizes):
    return [set(ids) for size in sizes for ids in combinations(BROKERS, size)]


def has_quorum(voters, ready):
    return 2 * len(voters & ready) > len(voters)


@pytest.mark.parametrize("size", range(1, 7))
def test_every_step_keeps_a_quorum_and_can_be_resumed(size):
    for target, dead in product(subsets(1, 2, 3, 5), (set(), {2}, {2, 3}, {3, 8})):
        voters, leader, ready = set(range(1, size + 1)), 1, BROKERS - dead
        if not has_quorum(voters, ready):
            continue
        if dead & (target - voters) or not has_quorum(target, ready):
            with pytest.raises(NotAvailable):
                plan_steps(voters, target, leader, ready)
            continue
        steps = plan_steps(voters, target, leader, ready)
        assert len(steps) == len(voters ^ target) + (leader not in target)
        while steps:
            step = steps.pop(0)
            assert (step.broker_id in voters) == (step.action != "add")
            if step.action == "transfer":
                leader = step.broker_id
            else:
                voters ^= {step.broker_id}
            assert has_quorum(voters, ready) and leader in voters & ready and len(voters) <= 6
            assert plan_steps(voters, target, leader, ready) == steps
        assert voters == target


@pytest.mark.parametrize(("ready", "actions"), [({1, 2, 4}, ["remove", "add"]), (BROKERS, ["add", "remove"])])
def test_only_a_dead_voter_leaves_before_its_replacement_joins(ready, actions):
    assert [step.action for step in plan_steps({1, 2, 3}, {1, 2, 4}, 1, ready)] == actions


@pytest.mark.parametrize(
    ("target", "allow_even", "reason"),
    [([], True, "not 0"), ([1, 2], False, "not 2"), ([1, 1, 1], False, "twice"), ([*range(6)], True, "not 6")],
)
def test_invalid_lists(target, allow_even, reason):
    with pytest.raises(InvalidRequest, match=reason):
        check_count(target, allow_even=allow_even)


def test_brokers_that_cannot_vote():
    cluster = MetadataCluster(1)
    with pytest.raises(UnknownBroker, match="brokers add"):
        check_brokers(cluster.image, {1}, {2})
    cluster.do(AddBroker(2))
    cluster.register(2)
    check_brokers(cluster.image, {1}, {2})
    cluster.do(DrainBroker(2, True))
    with pytest.raises(InvalidRequest, match="is draining"):
        check_brokers(cluster.image, {1}, {2})
