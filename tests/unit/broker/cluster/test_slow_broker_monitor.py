"""What the controller does about a slow broker, by the setting `broker.auto_demote` (B14)."""

from unittest.mock import Mock

import pytest

from flyq.broker.cluster.slow_broker_monitor import SlowBrokerMonitor
from flyq.metadata.commands.commands import DemoteBroker, MarkSlow
from flyq.replica.demotion.detector import SlowBroker
from tests.support.clock import ManualClock
from tests.support.metadata.cluster import MetadataCluster


def monitor_of(auto_demote, node, propose):
    """Return broker 1's monitor, without its background loop."""
    context = Mock(clock=ManualClock(), broker_id=1, auto_demote=auto_demote)
    return SlowBrokerMonitor(context, node, Mock(), Mock(), lambda: None, propose)


@pytest.mark.parametrize("demotes", [True, False])
def test_the_setting_decides_whether_a_slow_broker_is_demoted(demotes):
    proposed = []
    monitor = monitor_of(demotes, Mock(successors=list), proposed.append)
    monitor.detector.slow = {3: SlowBroker("disk")}
    monitor._act(MetadataCluster().image, 0)
    assert proposed == ([MarkSlow(3, 1, "disk")] if demotes else [])


def test_a_controller_hands_over_its_role_only_if_it_is_demoted():
    cluster, node = MetadataCluster(), Mock(successors=lambda: [2, 3])
    monitor = monitor_of(False, node, cluster.do)
    monitor._act(cluster.image, 0)
    cluster.do(DemoteBroker(1, True))
    monitor._act(cluster.image, 0)
    node.begin_transfer.assert_called_once_with(2)


def test_a_demoted_broker_does_not_hand_over_right_after_its_election():
    cluster, node = MetadataCluster(), Mock(successors=lambda: [2, 3])
    cluster.do(DemoteBroker(1, True))
    monitor = monitor_of(False, node, cluster.do)
    for now, is_leader, transfers in [(0, False, 0), (1, True, 0), (5, True, 1)]:
        node.is_leader.return_value = is_leader
        monitor._act(cluster.image, now)
        assert node.begin_transfer.call_count == transfers


def test_a_controller_ends_its_mark_once_the_delay_has_moved(caplog):
    cluster = MetadataCluster()
    monitor = monitor_of(True, Mock(successors=list), cluster.do)
    monitor.detector = Mock(slow={3: SlowBroker("disk")})
    for now, (moved_to, marked) in enumerate([(None, {3}), (None, {3}), (2, set()), (2, set())]):
        monitor.detector.delay_moved_to.return_value = moved_to
        monitor._act(cluster.image, now)
        assert cluster.image.auto_demoted == marked
    assert caplog.text.count("moved the delay to broker 2") == 1
