"""The broker that Metadata and DescribeCluster name as the controller."""

from unittest.mock import Mock

import pytest

from flyq.kafka.broker import KafkaBroker, KafkaSettings
from flyq.net.registry import ConnectionRegistry


def named_by_broker_1(leader, fenced, demoted=()):
    image = Mock(fenced=frozenset(fenced), demoted=frozenset(demoted))
    core = Mock(cluster_id="c", leader=leader, image=image, registry=ConnectionRegistry(Mock()))
    broker = KafkaBroker(core, 1, KafkaSettings())
    return {broker.controller_id([1, 2, 3]) for _ in range(50)}


@pytest.mark.parametrize(
    ("leader", "fenced", "named"), [(2, set(), 1), (None, {2}, 3), (2, {1, 3}, 2), (None, {2, 3}, 1)]
)
def test_a_broker_that_is_cut_off_names_another(leader, fenced, named):
    assert named_by_broker_1(leader, fenced) == {named}


@pytest.mark.parametrize(
    ("fenced", "demoted", "named"),
    [((), {1}, {2, 3}), ((), {2}, {1}), ({1}, {2}, {3}), ({1, 3}, {2}, {2}), ({2, 3}, {1}, {1})],
)
def test_a_demoted_broker_is_the_last_choice(fenced, demoted, named):
    assert named_by_broker_1(2, fenced, demoted) == named
