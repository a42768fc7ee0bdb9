"""Startup and shutdown order (B1, B4), disk failures (S3), and data directories that the broker must refuse."""

from __future__ import annotations

import asyncio
import gc
import os
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from flyq.app.advertised import parse_advertised
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.host.filesystem import File
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import (
    BrokerUnreachable,
    ConfigError,
    DataFolderLocked,
    FlyqError,
    ForeignFolder,
    NotReady,
    ReadOnlyFolder,
    StorageFailed,
)
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("clean", [True, False])
async def test_records_and_topics_survive_a_restart(rig: Any, clean: bool) -> None:
    topic_id = await rig.create("orders", 2)
    await rig.produce("orders", b"a", b"b")
    await rig.produce("orders", b"c", partition=1)
    await rig.create("gone")
    await rig.call(apis.DELETE_TOPICS, m.DeleteTopicsRequest(["gone"]))
    cluster_id = rig.connection.hello.cluster_id
    await rig.restart(clean)
    assert rig.connection.hello.cluster_id == cluster_id
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest())
    assert [(topic.name, topic.topic_id) for topic in response.topics] == [("orders", topic_id)]
    assert await rig.values("orders") == [b"a", b"b"]
    assert await rig.values("orders", 1) == [b"c"]
    assert (await rig.produce("orders", b"d")).base_offset == 2


async def test_only_a_clean_stop_leaves_the_clean_file(rig: Any) -> None:
    directory = Path(rig.config.broker.data_dir)
    assert not (directory / "clean-shutdown").exists()
    await rig.restart(clean=True)
    assert not (directory / "clean-shutdown").exists()
    await rig.broker.stop(clean=False)
    assert not (directory / "clean-shutdown").exists()
    await rig.start()
    await rig.broker.stop()
    assert (directory / "clean-shutdown").exists()


async def test_a_second_broker_on_the_directory_is_refused(rig: Any) -> None:
    with pytest.raises(DataFolderLocked, match=str(os.getpid())):
        await Broker(rig.config).start()
    assert (await rig.http("/readyz"))[0] == 200


async def test_a_port_in_use_is_reported_and_the_directory_is_unlocked(rig: Any, tmp_path: Path) -> None:
    section = BrokerSection(data_dir=str(tmp_path / "other"))
    other = Broker(BrokerConfig(broker=section, listen=ListenSection(port=rig.port)))
    with pytest.raises(BrokerUnreachable, match=f"127.0.0.1:{rig.port}"):
        await other.start()
    async with Broker(BrokerConfig(broker=section, listen=ListenSection(port=0))):
        pass


async def test_a_directory_of_another_cluster_is_refused(rig: Any) -> None:
    await rig.broker.stop()
    section = msgspec.structs.replace(rig.config.broker, cluster_id="another")
    with pytest.raises(ForeignFolder, match="another"):
        await Broker(msgspec.structs.replace(rig.config, broker=section)).start()


async def test_a_directory_that_cannot_be_written_is_refused(tmp_path: Path) -> None:
    class ReadOnly(OsFileSystem):
        def make_dirs(self, path: str) -> None:
            raise OSError(30, "Read-only file system", path)

    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path / "d")), listen=ListenSection(port=0))
    with pytest.raises(ReadOnlyFolder):
        await Broker(config, fs=ReadOnly()).start()


class FailingSync(OsFileSystem):
    """Every fsync of a log file fails once `broken` is set."""

    broken = False

    def open_append(self, path: str, *, exclusive: bool = False) -> File:
        file = super().open_append(path, exclusive=exclusive)
        if path.endswith(".log"):
            real = file.sync
            fs = self

            class Broken(type(file)):  # type: ignore[misc]
                __slots__ = ()

                def sync(self) -> None:
                    if fs.broken:
                        raise OSError(5, "Input/output error", path)
                    real()

            file.__class__ = Broken
        return file


async def test_a_failed_fsync_ends_the_broker_with_its_reason(tmp_path: Path, rig: Any) -> None:
    """S3: the record is not acknowledged, the broker says why, and nothing is retried."""
    await rig.stop()
    fs = FailingSync()
    await rig.start(fs=fs)
    await rig.create("orders", flush_policy="group")
    assert (await rig.produce("orders", b"good")).error == 0
    fs.broken = True
    lost = asyncio.ensure_future(rig.produce("orders", b"lost"))
    async with asyncio.timeout(10):
        error = await rig.broker.wait_failed()
    assert isinstance(error, StorageFailed)
    assert "Input/output error" in error.message
    status, health = await rig.http("/livez")
    assert (status, health["status"]) == (503, "unhealthy")
    assert "Input/output error" in health["reasons"][0]
    with pytest.raises(FlyqError):
        await rig.produce("orders", b"more")
    await rig.broker.stop(clean=False)
    with pytest.raises(FlyqError):
        result = await lost
        assert not result.error, "it must not be acknowledged"
    fs.broken = False
    await rig.start(fs=fs)
    assert (await rig.values("orders"))[0] == b"good"


async def test_a_starting_broker_reports_its_state(tmp_path: Path) -> None:
    """B1: requests before the logs are recovered are refused as retriable, and the health page says why."""
    release, blocked = threading.Event(), threading.Event()

    class Slow(OsFileSystem):
        def open_append(self, path: str, *, exclusive: bool = False) -> File:
            if "/raft/" in path:
                blocked.set()
                release.wait(10)
            return super().open_append(path, exclusive=exclusive)

    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path / "d")), listen=ListenSection(port=0))
    broker = Broker(config, fs=Slow())
    starting = asyncio.ensure_future(broker.start())
    try:
        assert await asyncio.to_thread(blocked.wait, 10)
        assert not starting.done()
        with pytest.raises(NotReady, match="starting"):
            await ClientConnection.open("127.0.0.1", broker.port)
    finally:
        release.set()
    await starting
    connection = await ClientConnection.open("127.0.0.1", broker.port)
    connection.close()
    await broker.stop()


async def test_waiting_fetches_do_not_delay_the_stop(rig: Any) -> None:
    await rig.create("orders")
    waiting = asyncio.ensure_future(rig.fetch("orders", max_wait_ms=60_000))
    await rig.call(apis.API_VERSIONS, m.ApiVersionsRequest())
    async with asyncio.timeout(5):
        await rig.broker.stop()
    result, records = await waiting
    assert (result.error, records) == (0, [])


@pytest.fixture
def others() -> set[threading.Thread]:
    """The threads that earlier tests' session fixtures keep running. Request it before `rig`."""
    return set(threading.enumerate())


async def test_a_stop_leaks_no_resources(others: set[threading.Thread], rig: Any) -> None:
    await rig.create("orders")
    await rig.produce("orders", b"x")
    await rig.http("/metrics")
    core = rig.broker.core
    for pool in (core._resources.workers, core._security.isolation._threads.executor_for("owner")):
        pool.submit(threading.Event().wait, 0.3)  # still running when the broker stops
    await rig.stop()
    await asyncio.sleep(0)
    gc.collect()
    assert asyncio.all_tasks() == {asyncio.current_task()}
    left = [thread.name for thread in set(threading.enumerate()) - others if thread.name.startswith("flyq")]
    assert left == []


@pytest.mark.parametrize("part", ["BrokerServices", "PluginMonitor"])
async def test_a_start_that_fails_in_its_last_stage_leaves_nothing_running(
    rig: Any, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    await rig.stop()
    callbacks = list(gc.callbacks)
    monkeypatch.setattr(f"flyq.broker.running.{part}", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        await rig.start()
    await asyncio.sleep(0)
    assert (asyncio.all_tasks(), gc.callbacks) == ({asyncio.current_task()}, callbacks)


def test_advertised_address_parsing() -> None:
    assert parse_advertised("", 7171) is None
    assert parse_advertised("broker.example", 7171) == ("broker.example", 7171)
    assert parse_advertised("[::1]:9", 7171) == ("::1", 9)
    with pytest.raises(ConfigError):
        parse_advertised("a:b:c", 7171)


async def test_clients_receive_the_advertised_address(rig: Any) -> None:
    await rig.stop()
    rig.config = msgspec.structs.replace(rig.config, listen=ListenSection(port=0, advertise="broker.example:99"))
    await rig.start()
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest())
    assert [(b.host, b.port) for b in response.brokers] == [("broker.example", 99)]
    assert rig.broker.address == "broker.example:99"


def test_plaintext_on_an_external_address_requires_the_insecure_setting() -> None:
    with pytest.raises(ConfigError, match="insecure"):
        Broker(BrokerConfig(listen=ListenSection(host="192.0.2.1")))
