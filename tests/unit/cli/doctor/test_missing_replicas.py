"""The advice for a replica that is not in sync depends on the state of its broker."""

import pytest

from flyq.health.missing_replicas import steps_to_rejoin
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse

CANCEL = "flyq admin brokers demote 2 --cancel"


@pytest.mark.parametrize(
    ("state", "needed", "step"),
    [
        ({}, False, "wait until broker 2 has caught up"),
        ({"fenced": True, "demoted": "operator"}, False, "start broker 2"),
        ({"demoted": "operator"}, False, f"once the demoted broker 2 is repaired, run {CANCEL}"),
        (
            {"demoted": "automatic"},
            False,
            f"repair the slow broker 2, whose demotion then ends, or return it now with {CANCEL}",
        ),
        ({"demoted": "operator"}, True, "wait until broker 2 has caught up"),
    ],
)
def test_a_missing_broker_gets_one_step(state, needed, step):
    brokers = [BrokerDescription(1, "a", 1, demoted="operator"), BrokerDescription(2, "b", 1, **state)]
    assert list(steps_to_rejoin(DescribeClusterResponse("c", 1, 1, brokers), {2}, needed=needed)) == [step]
