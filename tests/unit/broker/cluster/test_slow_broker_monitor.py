"""What the controller does about a slow broker, by the setting `broker.auto_demote` (B14)."""

from unittest.mock import Mock

import pytest

from flyq.broker.cluster.slow_broker_monitor import SlowBrokerMonitor
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands.commands import DemoteBroker, MarkSlow
from flyq.replica.demotion.detector import SlowBroker
from flyq.storage.datadir.created_since_0_9 import mark_created_since_0_9
from tests.support.clock import ManualClock
from tests.support.metadata.cluster import MetadataCluster


async def monitor_of(directory, auto_demote, node, propose):
    """Return broker 1's monitor after it has read the data directory, without its background loop."""
    context = Mock(
        fs=OsFileSystem(), clock=ManualClock(), data_dir=str(directory), broker_id=1, auto_demote=auto_demote
    )
    monitor = SlowBrokerMonitor(context, node, Mock(), Mock(), lambda: None, propose)
    await monitor.start()
    await monitor.stop()
    return monitor


@pytest.mark.parametrize(
    ("auto_demote", "is_new_cluster", "demotes"),
    [(None, True, True), (None, False, False), (False, True, False), (True, False, True)],
)
async def test_the_setting_overrides_the_clusters_default(tmp_path, auto_demote, is_new_cluster, demotes):
    if is_new_cluster:
        mark_created_since_0_9(OsFileSystem(), str(tmp_path))
    proposed = []
    monitor = await monitor_of(tmp_path, auto_demote, Mock(successors=list), proposed.append)
    monitor.detector.slow = {3: SlowBroker("disk")}
    monitor._act(MetadataCluster.at_level(13).image, 0)
    assert proposed == ([MarkSlow(3, 1, "disk")] if demotes else [])


async def test_a_controller_hands_over_its_role_only_if_it_is_demoted(tmp_path):
    cluster, node = MetadataCluster.at_level(13), Mock(successors=lambda: [2, 3])
    monitor = await monitor_of(tmp_path, False, node, cluster.do)
    monitor._act(cluster.image, 0)
    cluster.do(DemoteBroker(1, True))
    monitor._act(cluster.image, 0)
    node.begin_transfer.assert_called_once_with(2)


async def test_a_controller_ends_its_mark_once_the_delay_has_moved(tmp_path, caplog):
    cluster = MetadataCluster.at_level(13)
    monitor = await monitor_of(tmp_path, True, Mock(successors=list), cluster.do)
    monitor.detector = Mock(slow={3: SlowBroker("disk")})
    for now, (moved_to, marked) in enumerate([(None, {3}), (None, {3}), (2, set()), (2, set())]):
        monitor.detector.delay_moved_to.return_value = moved_to
        monitor._act(cluster.image, now)
        assert cluster.image.auto_demoted == marked
    assert caplog.text.count("moved the delay to broker 2") == 1
