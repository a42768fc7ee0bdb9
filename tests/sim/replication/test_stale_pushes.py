"""While a frame of stale pushes is handled, I10 allows no append except those of the current leader's own writes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.records.header import parse_header
from tests.scenarios.driver import Scenario
from tests.support.replica.replicas import batch


@pytest.fixture
def scenario() -> Scenario:
    """A partition with one record of leader epoch 1, whose leader has since resigned."""
    scenario = Scenario()
    for line in ("brokers 3", "topic rf=3", "send a", "run 0.2", "resign", "run 0.5"):
        name, *words = line.split()
        scenario.do(name, words)
    return scenario


def begin_stale_frame(scenario, node):
    """Return a function that ends the frame."""
    oracle, push = scenario.world.oracle, SimpleNamespace(id=scenario.partition, leader_epoch=1)
    stale = oracle.before_frame(node, SimpleNamespace(pushes=[push]))
    assert stale == [(scenario.partition, 1)]
    return lambda: oracle.after_frame(node, stale)


def test_the_leader_may_append_its_own_writes(scenario):
    end_frame = begin_stale_frame(scenario, scenario.leader())
    scenario.do("send", ["b"])
    scenario.do("run", ["0.2"])
    assert scenario.leader().log(scenario.partition).log_end_offset == 2
    end_frame()


def test_the_leader_must_not_append_a_batch_of_an_old_epoch(scenario):
    end_frame, data = begin_stale_frame(scenario, scenario.leader()), batch(1, 1)
    log = scenario.leader().log(scenario.partition)
    log._write(data, [(0, parse_header(data))], 1, 2, 0)  # the log's own check would refuse the batch
    with pytest.raises(AssertionError, match="I10"):
        end_frame()


def test_a_follower_must_append_nothing(scenario):
    follower = next(node for node in scenario.world.nodes.values() if node is not scenario.leader())
    end_frame = begin_stale_frame(scenario, follower)
    scenario.do("send", ["b"])
    scenario.do("run", ["0.2"])
    with pytest.raises(AssertionError, match="I10"):
        end_frame()
