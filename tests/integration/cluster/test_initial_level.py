"""A new cluster starts at the highest feature level that all its founders offer, and no other cluster does (M23)."""

from __future__ import annotations

import asyncio
import datetime
import shutil
import socket

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.app.offline.new_cluster import make_plan, write_cluster
from flyq.broker.cluster.initial_level import InitialLevel
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ports import reserved_ports
from flyq.host.temporary import UnflushedFileSystem
from flyq.model.errors import ConfigError, FlyqError, UnsupportedVersion
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.replica.peers.calls import Method
from flyq.testing import FlyqBroker
from tests.support.clusters.in_process import SETTINGS
from tests.support.commands import read_line, start, stop
from tests.support.waiting import until


class Brokers:
    """The running brokers of a directory, by id."""

    def __init__(self, directory):
        self.directory, self.running = directory, {}

    async def start(self, *numbers, level=None):
        for number in numbers:
            file = self.directory / str(number) / "flyq.toml"
            config, _ = load_config(str(file), SETTINGS, {"broker.initial_feature_level": level})
            self.running[number] = Broker(config, fs=UnflushedFileSystem())
        await asyncio.gather(*(self.running[number].start() for number in numbers))

    async def crash(self, *numbers):
        await asyncio.gather(*(self.running.pop(number).stop(clean=False) for number in numbers))

    async def level(self, number=1):
        async with flyq.connect(self.running[number].address) as client:
            return (await client.admin.describe_cluster()).feature_level

    def offers(self):
        return {broker.core._logs.incarnation_tracker.offered_level for broker in self.running.values()}

    async def decided_levels(self):
        await until(lambda: self.offers() == {1})
        return {broker.core.image.feature_level for broker in self.running.values()}


@pytest.fixture
async def standalone(tmp_path):
    (tmp_path / "1").mkdir()
    (tmp_path / "1/flyq.toml").write_text('[broker]\ndata_dir = "data"\n[listen]\nport = 0\n')
    yield (brokers := Brokers(tmp_path))
    await brokers.crash(*brokers.running)


@pytest.fixture
async def cluster(tmp_path):
    with reserved_ports(9) as ports:
        free = iter(ports)
        members = [f"{number}@127.0.0.1:{next(free)}:{next(free)}:{next(free)}" for number in (1, 2, 3)]
        plan = make_plan(members, security=False, peer_tls=False)
        write_cluster(OsFileSystem(), str(tmp_path), plan, datetime.datetime.now(datetime.UTC))
        yield (brokers := Brokers(tmp_path))
        await brokers.crash(*brokers.running)


@pytest.fixture
def decisions(monkeypatch):
    """Brokers decide only while this event is set. Their start does not wait meanwhile."""
    allowed, decide, begin = asyncio.Event(), InitialLevel._decide, InitialLevel.start

    async def held(self):
        await allowed.wait()
        await decide(self)

    async def start_without_waiting(self):
        self._wait_until = None if allowed.is_set() else 0
        await begin(self)
        self._wait_until = None

    monkeypatch.setattr(InitialLevel, "_decide", held)
    monkeypatch.setattr(InitialLevel, "start", start_without_waiting)
    return allowed


@pytest.mark.parametrize(("setting", "level"), [(None, HIGHEST_LEVEL), (5, 5), (1, 1)])
async def test_a_standalone_broker_is_ready_at_its_level_and_keeps_it(standalone, setting, level):
    await standalone.start(1, level=setting)
    assert standalone.running[1].core.image.feature_level == level
    await standalone.crash(1)
    await standalone.start(1)
    assert await standalone.level() == level


async def test_the_setting_does_not_lower_an_existing_level(standalone):
    await standalone.start(1)
    await standalone.crash(1)
    await standalone.start(1, level=1)
    assert await standalone.level() == HIGHEST_LEVEL


@pytest.mark.parametrize("lost", ["incarnation", "raft"])
async def test_a_broker_that_lost_a_file_is_not_new(standalone, tmp_path, lost):
    await standalone.start(1, level=1)
    await standalone.crash(1)
    (tmp_path / "1/data" / lost).rename(tmp_path / "lost")
    await standalone.start(1)
    assert await standalone.level() == 1


@pytest.mark.parametrize(("setting", "level"), [(None, HIGHEST_LEVEL), (5, 5)])
async def test_a_crash_before_the_decision_keeps_the_offer(standalone, decisions, setting, level):
    await standalone.start(1, level=setting)
    assert standalone.running[1].core.image.feature_level == 1
    await standalone.crash(1)
    decisions.set()
    await standalone.start(1)
    assert await standalone.level() == level


async def test_a_failed_first_start_does_not_count_as_a_start_at_the_highest_level(standalone, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        config, _ = load_config(str(tmp_path / "1/flyq.toml"), SETTINGS, {"listen.port": occupied.getsockname()[1]})
        with pytest.raises(FlyqError, match="cannot listen"):
            await Broker(config, fs=UnflushedFileSystem()).start()
    await standalone.start(1, level=12)
    async with flyq.connect(standalone.running[1].address) as client:
        described = await client.admin.describe_cluster()
    assert (described.feature_level, described.created_since_0_9) == (12, False)


async def test_a_request_waits_for_the_decision(standalone, decisions):
    await standalone.start(1)
    async with flyq.connect(standalone.running[1].address) as client:
        described = asyncio.create_task(client.admin.describe_cluster())
        await client.admin.create_topics(["other-requests-do-not"])
        assert not described.done()
        decisions.set()
        assert (await described).feature_level == HIGHEST_LEVEL


@pytest.mark.parametrize("value", [0, HIGHEST_LEVEL + 1, "0.8.0"])
def test_an_invalid_level_is_refused(value):
    with pytest.raises(ConfigError, match=r"broker\.initial_feature_level"):
        FlyqBroker({"broker.initial_feature_level": value})


@pytest.mark.parametrize(("settings", "level"), [({}, HIGHEST_LEVEL), ({"broker.initial_feature_level": 9}, 9)])
def test_the_broker_for_tests(settings, level):
    with FlyqBroker(settings) as broker, flyq.sync.connect(broker.bootstrap_servers) as client:
        assert client.admin.describe_cluster().feature_level == level


@pytest.mark.slow
def test_the_flag_of_serve(tmp_path):
    process = start("serve", "--port", "0", "--data-dir", str(tmp_path), "--initial-feature-level", "12")
    try:
        while not (line := read_line(process.stderr)).startswith(b"FlyQ is ready at"):
            assert line
        with flyq.sync.connect(line.split()[-1].decode()) as client:
            assert client.admin.describe_cluster().feature_level == 12
    finally:
        stop(process)


async def test_a_restarted_broker_records_backups_and_names_no_old_release(standalone, tmp_path):
    await standalone.start(1)
    await standalone.crash(1)
    await standalone.start(1)
    async with flyq.connect(standalone.running[1].address) as client:
        await client.admin.create_topics(["orders"])
        assert not (await client.admin.create_backup(tmp_path / "backup")).warnings
        assert (await client.admin.describe_cluster()).created_since_0_9
    assert standalone.running[1].core.image.last_backup_ms


@pytest.mark.slow
@pytest.mark.parametrize(("first", "last", "level"), [(None, None, HIGHEST_LEVEL), (None, 8, 8), (8, None, 8)])
async def test_the_last_founder_completes_the_cluster(cluster, first, last, level):
    await cluster.start(1, 2, level=first)
    assert await cluster.level() == 1
    await cluster.crash(1, 2)
    await cluster.start(1, 2)
    await cluster.start(3, level=last)
    assert cluster.running[3].core.image.feature_level == level
    assert await cluster.decided_levels() == {level}


@pytest.mark.slow
async def test_the_decision_survives_the_loss_of_the_controller_and_of_all_brokers(cluster, decisions):
    await cluster.start(1, 2, 3)
    await cluster.crash(controller := cluster.running[1].core.leader)
    decisions.set()
    await until(lambda: all(it.core.leader not in (None, controller) for it in cluster.running.values()))
    assert cluster.offers() == {HIGHEST_LEVEL}  # the stopped founder's setting is unknown
    await cluster.crash(*cluster.running)
    await cluster.start(1, 2, 3)
    assert await cluster.decided_levels() == {HIGHEST_LEVEL}


@pytest.mark.slow
async def test_a_replaced_disk_does_not_make_a_cluster_new(cluster, tmp_path):
    shutil.copytree(data := tmp_path / "3/data", tmp_path / "unused")
    await cluster.start(1, 2, 3, level=1)
    for replacement in (None, tmp_path / "unused"):
        await cluster.crash(3)
        shutil.rmtree(data)
        if replacement:
            replacement.rename(data)
        await cluster.start(3)
        assert cluster.offers() == {1}
        assert await cluster.level(3) == 1


@pytest.mark.slow
async def test_a_new_cluster_spreads_its_coordinators(cluster):
    await cluster.start(1, 2, 3)
    async with flyq.connect(cluster.running[1].address) as client:
        await client.admin.alter_group("billing", {"offsets.retention.ms": 86_400_000})
        await cluster.crash(3)
        await until(lambda: 3 in cluster.running[1].core.image.fenced)
        await cluster.start(3)
        await until(lambda: not cluster.running[1].core.image.fenced)
        assert await client.admin.spread_coordinators() > 0


@pytest.mark.slow
async def test_a_broker_that_joins_before_the_last_founder_does_not_keep_the_level_low(cluster, tmp_path):
    """The chart starts all pods at once, also those that are not voters."""
    await cluster.start(1, 2)
    async with flyq.connect(cluster.running[1].address) as client:
        await client.admin.add_broker(4)
    with reserved_ports(3) as (port, peer_port, raft_port):
        settings = {
            "broker.id": 4,
            "broker.data_dir": str(tmp_path / "4"),
            "cluster.observer": f"4@127.0.0.1:{peer_port}:{raft_port}",
            "listen.port": port,
            "peer.port": peer_port,
            "peer.raft_port": raft_port,
        }
        config, _ = load_config(str(tmp_path / "1/flyq.toml"), SETTINGS, settings)
        cluster.running[4] = Broker(config, fs=UnflushedFileSystem())
        await cluster.running[4].start()
    await cluster.start(3)
    assert await cluster.level(3) == HIGHEST_LEVEL


@pytest.mark.slow
async def test_a_replaced_disk_makes_no_offer_to_founders_of_an_older_release(cluster, tmp_path):
    shutil.copytree(data := tmp_path / "3/data", tmp_path / "unused")
    await cluster.start(1, 2, 3, level=1)
    await cluster.crash(3)
    shutil.rmtree(data)
    (tmp_path / "unused").rename(data)

    async def unknown_call(*_):
        raise UnsupportedVersion("an older release")

    for broker in cluster.running.values():
        broker.core._control_plane.serve(Method.OFFER_LEVEL, unknown_call)
    await cluster.start(3)
    assert await cluster.level(3) == 1
