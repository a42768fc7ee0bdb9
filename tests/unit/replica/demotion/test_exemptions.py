"""Each exemption covers only the brokers whose work it describes (B13)."""

import pytest

from flyq.metadata.image.image import MetadataImage, PartitionState, Reassignment, TopicState
from flyq.model.limits import KIB, MIB
from flyq.replica.demotion.delay_comparison import DelayComparison
from flyq.replica.demotion.delay_report import DelayReport
from flyq.replica.demotion.exemptions import PeakTraffic, _is_busiest, catching_up, is_moving_replicas, is_overloaded


def image_with(replicas, isr, reassignment=None):
    state = PartitionState(1, 0, replicas, isr, (), isr[0] if isr else None, 1, 0, reassignment=reassignment)
    return MetadataImage("c", topics_by_id={1: TopicState("t", 1, {}, (state,))})


def test_only_a_replica_outside_an_existing_isr_is_catching_up():
    assert catching_up(image_with((1, 2, 3), (1, 2))) == {3}
    assert catching_up(image_with((1, 2, 3), ())) == set()


def test_a_reassignment_burdens_the_leader_and_the_new_replica():
    image = image_with((1, 2, 3, 4), (1, 2, 3), Reassignment((1, 2, 3), (1, 2, 4)))
    assert [broker for broker in (1, 2, 3, 4) if is_moving_replicas(image, broker)] == [1, 4]


@pytest.mark.parametrize(
    ("load", "is_exempt"),
    [({"produced": 10 * MIB}, True), ({"produced": 10 * KIB}, False), ({"fetched": 10 * MIB}, False)],
    ids=["many writes", "few writes", "many reads"],
)
def test_only_many_writes_explain_the_slow_disk_of_the_busiest_broker(load, is_exempt):
    reports = {1: DelayReport(flush=1.0, **load), 2: DelayReport(), 3: DelayReport()}
    assert is_overloaded(DelayComparison(1, reports, None), PeakTraffic()) == is_exempt


def test_one_reassignment_among_several_partitions_is_enough():
    image = image_with((1, 2), (1,), Reassignment((1,), (2,)))
    image.topics_by_id[2] = image_with((1, 2), (1, 2)).topics_by_id[1]
    assert is_moving_replicas(image, 1)


def test_a_broker_is_not_the_busiest_if_one_other_has_as_much_load():
    reports = {1: DelayReport(flush=1.0, produced=10 * MIB), 2: DelayReport(produced=10 * MIB), 3: DelayReport()}
    assert not _is_busiest(DelayComparison(1, reports, None))
