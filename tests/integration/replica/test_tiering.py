"""The settings of tiered topics, and what a broker uploads, evicts and removes when things go wrong."""

from __future__ import annotations

import asyncio
import glob
import os
import shutil
import sys
import time
from asyncio.subprocess import PIPE, STDOUT
from contextlib import asynccontextmanager, nullcontext
from itertools import chain, repeat
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.config import StorageSection
from flyq.broker import tiered_storage
from flyq.host.remote_store.object_store import StoreUnavailable
from flyq.kafka.errors import Code
from flyq.kafka.tables import configs as kafka
from flyq.metadata.commands.remote_commands import AddRemoteObject
from flyq.model.errors import CorruptLog, InvalidConfig, NotReady, OutcomeUnknown
from flyq.model.ids import TopicPartition
from flyq.remote import checked_store
from flyq.replica.context import ReplicaContext
from flyq.replica.tiering import descriptions as remote_descriptions
from flyq.replica.tiering import driver as tiering
from flyq.replica.tiering import removal as remote_removal
from tests.support.backup.backups import back_up, contents, restore
from tests.support.brokers.disk_faults import manager_of
from tests.support.commands import environment
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = TopicPartition("orders", 0)
TIERED = {"remote.storage.enable": True, "segment.bytes": 4096, "local.retention.bytes": 0, "retention.ms": -1}


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr(tiering, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(tiering, "_MAX_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(remote_removal, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(tiered_storage, "_MARKER_INTERVAL_SECONDS", 0.05)


class Rig:
    def __init__(self, broker, client, store):
        self.broker, self.client, self.admin, self.store = broker, client, client.admin, store
        self.tiered = broker.core._running.tiered

    @property
    def partition(self):
        return next(it for it in manager_of(self.broker).partitions if it.topic == "orders")

    @property
    def remote(self):
        return self.broker.core.image.remote_log(self.partition.id)

    def objects(self):
        """Leaves out the descriptions. `Path.glob` would fail if a directory is removed meanwhile."""
        return sorted(self.store / name for name in glob.glob("*/*/*/[!t]*", root_dir=self.store))

    async def create(self, **configs):
        configs = TIERED | {key.replace("_", "."): value for key, value in configs.items()}
        await self.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})

    async def write(self, count=20, **options):
        """Each record has 1 KB, and starts with its number in this call. Return the last offset."""
        async with self.client.producer() as producer:
            for number in range(count):
                sent = await producer.send_and_wait("orders", b"%04d" % number + os.urandom(1000), **options)
        return sent.offset

    async def evicted(self, offset=12):
        await until(lambda: self.partition.log.log_start_offset >= offset, "the eviction", details=self.tiered.problems)

    async def numbers(self):
        return [int(record.value[:4]) for record in (await contents(self.client))[2]]


@asynccontextmanager
async def started(directory: Path, store: Path | None):
    if store is not None:
        await asyncio.to_thread(store.mkdir, exist_ok=True)
    storage = StorageSection(reserve_bytes=0, remote_url=str(store or ""), housekeeping_interval_ms=50)
    async with kafka_broker(directory, storage=storage) as broker, flyq.connect(broker.address) as client:
        yield Rig(broker, client, store)


@pytest.fixture
async def rig(tmp_path):
    async with started(tmp_path, tmp_path / "store") as made:
        yield made


async def test_refused_settings_change_nothing(rig):
    for key, value in [
        ("cleanup.policy", "compact,delete"),
        ("index.secondary", "key"),
        ("local.retention.ms", "8d"),
        ("local.retention.ms", "-1"),
        ("local.retention.bytes", "-3"),
    ]:
        with pytest.raises(InvalidConfig, match=key):
            await rig.admin.create_topics({"t": {"configs": {"remote.storage.enable": True, key: value}}})
    await rig.admin.create_topics({"t": {"configs": TIERED}}, validate_only=True)
    await rig.admin.alter_cluster_configs({"cleanup.policy": "compact"})
    with pytest.raises(InvalidConfig, match=r"cleanup\.policy=compact"):
        await rig.create()
    assert not rig.broker.core.image.remote.store_id and not list(rig.store.iterdir())


async def test_a_later_default_neither_compacts_nor_blocks_a_tiered_topic(rig):
    await rig.create()
    await rig.admin.alter_cluster_configs({"cleanup.policy": "compact", "index.secondary": "key"})
    await rig.admin.alter_configs("orders", {"local.retention.ms": "2d"})
    config = rig.partition.config
    assert (config.compacts, config.index_secondary, config.local_ms) == (False, "", 2 * 86_400_000)
    with pytest.raises(InvalidConfig, match=r"local.retention.ms=172800000 exceeds retention.ms"):
        await rig.admin.alter_configs("orders", {"retention.ms": "1d"})


@pytest.mark.parametrize("has_store", [False, True])
async def test_the_kafka_port_takes_the_settings_only_with_a_store(tmp_path, has_store):
    async with (
        started(tmp_path, tmp_path / "store" if has_store else None) as rig,
        raw_client(rig.broker.kafka_address) as client,
    ):
        await rig.admin.create_topics({"orders": {"num_partitions": 1}})
        codes = []
        for key, value in (("local.retention.ms", "1000"), ("remote.storage.enable", "true")):
            changes = kafka.ResourceChanges(2, "orders", [kafka.ConfigChange(key, 0, value)])
            response = await client.call(kafka.IncrementalAlterConfigsRequest([changes], False), 1)
            codes.append(response.responses[0].error_code)
        image = rig.broker.core.image
        assert codes == [0, 0 if has_store else Code.INVALID_CONFIG]
        assert image.topic("orders").configs["local.retention.ms"] == ("1000" if has_store else "-2")
        assert bool(image.remote.store_id) == has_store


async def test_turning_tiering_off_needs_consent_and_empties_the_prefix(rig):
    await rig.create()
    await rig.write()
    await rig.evicted()
    await rig.admin.alter_configs("orders", {"remote.log.delete.on.disable": True})
    await rig.admin.alter_configs("orders", {"remote.log.delete.on.disable": False})
    for change in ({"set": {"remote.storage.enable": False}}, {"remove": ["remote.storage.enable"]}):
        with pytest.raises(InvalidConfig, match=r"remote\.log\.delete\.on\.disable=true"):
            await rig.admin.alter_configs("orders", **change)
    (foreign := rig.objects()[0].with_name("notes.txt")).touch()
    await rig.admin.alter_configs("orders", {"remote.storage.enable": False, "remote.log.delete.on.disable": True})
    await until(lambda: not len(rig.broker.core.image.remote.retired), "the removal")
    assert rig.objects() == [foreign]
    assert await rig.numbers() == list(range(rig.partition.log.log_start_offset, 20))


async def test_a_lost_mount_is_an_outage_in_which_only_retention_deletes(rig):
    await rig.create()
    rig.store.rename(mounted := rig.store.with_name("mounted"))
    rig.store.mkdir()
    await until(rig.tiered.problems, "the report")
    await rig.write()
    await until(rig.tiered.tiering.upload_problems, "a failed upload")
    assert rig.tiered.tiering.backlog_bytes(rig.partition.id) > 20_000
    assert await rig.admin.delete_records({ORDERS: 3}) == {ORDERS: 3}
    assert rig.partition.log.log_start_offset == 3 and not list(rig.store.iterdir())
    mounted.replace(rig.store)
    await rig.evicted()
    await until(lambda: not rig.tiered.problems(), "the end of the report")
    assert await rig.numbers() == list(range(3, 20))


async def test_no_description_is_written_on_a_check_from_before_the_mount_was_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_descriptions, "_POLL_SECONDS", 600)
    monkeypatch.setattr(tiered_storage, "_MARKER_INTERVAL_SECONDS", 600)
    async with started(tmp_path, tmp_path / "store") as rig:
        await rig.create()
        await until(lambda: rig.remote, "the opening")
        await rig.tiered.store.check(0)
        shutil.rmtree(rig.store / "markers")
        await rig.tiered._describer._poll([rig.partition.id])
        assert not list(rig.store.iterdir())


async def test_an_object_is_not_recorded_if_the_mount_was_lost_during_its_upload(rig, monkeypatch):
    await rig.create()
    store = manager_of(rig.broker).context.remote.store
    put = store.put

    async def put_elsewhere(name, data):
        monkeypatch.setattr(store, "put", put)
        rig.store.rename(rig.store.with_name("mounted"))
        rig.store.mkdir()
        await put(name, data)

    monkeypatch.setattr(store, "put", put_elsewhere)
    await rig.write()
    await until(rig.tiered.tiering.upload_problems, "a failed upload")
    assert rig.objects() and rig.remote.end == 0  # up to three uploads overlap


async def test_objects_stay_if_their_commands_have_unknown_outcomes(rig, monkeypatch):
    await rig.create()
    propose, attempts = rig.tiered.tiering._propose, []

    async def uncertain(command):
        attempts.append(command)
        if len(attempts) % 2 == 0 or not isinstance(command, AddRemoteObject):
            await propose(command)
        raise OutcomeUnknown

    monkeypatch.setattr(rig.tiered.tiering, "_propose", uncertain)
    await rig.write()
    await rig.evicted()
    assert await rig.numbers() == list(range(20))
    await until(lambda: len(rig.objects()) == rig.remote.object_count, "one object for each row")


@pytest.mark.parametrize("first_fails", [False, True])
async def test_uploads_overlap_and_are_recorded_in_order(rig, monkeypatch, first_fails):
    await rig.create(remote_storage_enable=False)
    await rig.write()
    store, resumed, stored = manager_of(rig.broker).context.remote.store, asyncio.Event(), []
    put = store.put

    async def hold_the_first(name, data):
        if f"/{0:020}-" in name and not resumed.is_set():
            await resumed.wait()
            if first_fails:
                raise StoreUnavailable("refused")
        await put(name, data)
        stored.append(name)

    monkeypatch.setattr(store, "put", hold_the_first)
    await rig.admin.alter_configs("orders", {"remote.storage.enable": True})
    await until(lambda: len(stored) >= 3, "the marker and two later objects", seconds=10)
    assert rig.remote.end == 0
    resumed.set()
    await rig.evicted()
    assert await rig.numbers() == list(range(20))


async def test_a_store_that_ignores_removals_is_reported(rig, monkeypatch):
    await rig.create()
    await rig.write()
    await rig.evicted()
    monkeypatch.setattr(manager_of(rig.broker).context.remote.store, "remove", lambda name: asyncio.sleep(0))
    await rig.admin.delete_records({ORDERS: 12})
    await until(lambda: "objects that were removed" in str(rig.tiered.problems()), "the report", seconds=10)


async def test_a_store_that_hangs_is_reported_before_the_deadline_of_requests(rig, monkeypatch):
    await rig.create()
    monkeypatch.setattr(checked_store, "_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(manager_of(rig.broker).context.remote.store, "get", lambda *_: asyncio.Event().wait())
    await until(lambda: "no response" in str(rig.tiered.problems()), "the report", seconds=10)


async def test_future_timestamps_are_evicted_and_expire(rig):
    await rig.create(local_retention_bytes=-2, local_retention_ms=1)
    await rig.write(timestamp=4 * 10**12)
    await rig.evicted()
    await rig.admin.alter_configs("orders", {"retention.ms": 100})
    await until(lambda: rig.remote.start == 20 and not rig.objects(), "the expiry")


async def test_a_low_disk_evicts_early_and_paces_a_restore(rig, tmp_path, monkeypatch):
    await rig.create(local_retention_bytes=-2)
    await rig.write()
    await until(lambda: rig.remote and rig.remote.end >= 16, "the uploads")
    assert rig.partition.log.log_start_offset == 0
    monkeypatch.setattr(ReplicaContext, "disk_low", True)
    await rig.evicted(16)

    store, resumed = manager_of(rig.broker).context.remote.store, asyncio.Event()
    put = store.put

    async def held(name, data):
        await resumed.wait()
        await put(name, data)

    monkeypatch.setattr(store, "put", held)
    await rig.write()
    waiting = asyncio.ensure_future(rig.partition.wait_for_uploads())
    await rig.write(1)
    assert not waiting.done()
    resumed.set()
    await waiting


async def test_a_restore_needs_a_store_or_an_override(rig, tmp_path):
    await rig.create()
    await rig.write()
    await rig.evicted()
    await back_up(rig.client, backup := tmp_path / "backup")
    async with started(tmp_path / "plain", None) as plain:
        with pytest.raises(InvalidConfig, match=r"-c remote\.storage\.enable=false"):
            await restore(plain.client, backup)
        assert not await plain.admin.list_topics()
        await restore(plain.client, backup, configs={"remote.storage.enable": "false"})
        assert await plain.numbers() == list(range(20))
    async with started(tmp_path / "other", rig.store) as other:
        await restore(other.client, backup)
        await other.evicted()
        assert other.remote.prefix != rig.remote.prefix and await other.numbers() == list(range(20))


async def test_a_broker_that_lost_its_url_keeps_every_record(tmp_path):
    async with started(tmp_path, tmp_path / "store") as rig:
        await rig.create(retention_bytes="1MiB")
    async with started(tmp_path, None) as rig:
        await rig.write()
        await until(rig.tiered.tiering.upload_problems, "a failed upload")
        assert "storage.remote_url" in rig.tiered.problems()[0]
        assert await rig.numbers() == list(range(20))


async def test_a_copied_disk_removes_nothing_until_it_is_accepted(tmp_path):
    async with started(tmp_path, tmp_path / "store") as rig:
        await rig.create()
        await rig.write()
        await rig.evicted()
    objects = rig.objects()
    shutil.copytree(tmp_path / "data", tmp_path / "copy/data")
    async with started(tmp_path / "copy", rig.store) as copy:
        await copy.admin.delete_topics(["orders"])
        await until(copy.tiered.problems, "the report")
    async with started(tmp_path / "copy", rig.store) as copy:
        await until(copy.tiered.problems, "the report after a restart")
        assert "remote.accept-copy" in copy.tiered.problems()[0] and set(copy.objects()) >= set(objects)
    (tmp_path / "copy/data/lineage").unlink()  # like a broker that has joined the copy with a disk of its own
    async with started(tmp_path / "copy", rig.store) as copy:
        await until(lambda: copy.tiered.problems() or not copy.objects(), "the first round")
        assert set(copy.objects()) >= set(objects) and "another broker" in copy.tiered.problems()[0]
        (accept := tmp_path / "copy/data/remote.accept-copy").touch()
        await until(lambda: not copy.objects() and not accept.exists(), "the removal")


async def test_a_log_that_was_lost_does_not_reuse_uploaded_offsets(tmp_path):
    async with started(tmp_path, tmp_path / "store") as rig:
        await rig.create(local_retention_bytes=-2)
        await rig.write(2)
    shutil.copytree(log := tmp_path / "data/orders-0", early := tmp_path / "early")
    async with started(tmp_path, rig.store) as rig:
        await rig.write()
        await until(lambda: rig.remote and rig.remote.end >= 18, "the uploads")
    shutil.rmtree(log)
    early.rename(log)
    (tmp_path / "data/checkpoint").unlink()
    async with started(tmp_path, rig.store) as rig:
        end = rig.remote.end
        assert await rig.write(1) == end
        assert await rig.numbers() == [0, 1, *range(end - 2), 0]


async def test_lost_rows_are_reported_and_their_objects_stay(rig):
    await rig.create()
    await until(lambda: rig.remote, "the opening")
    empty = rig.remote
    await rig.write()
    await rig.evicted()
    await until(lambda: rig.tiered.tiering.backlog_bytes(rig.partition.id) < 4096, "the uploads")
    machine, objects = rig.broker.core._control_plane.machine, rig.objects()
    logs = machine.image.remote.logs.changed({rig.partition.id: empty})
    image = machine.image.with_remote(machine.image.index, replace(machine.image.remote, logs=logs))
    machine.image = manager_of(rig.broker).driver.shared.image = image  # as after a forced recovery
    await until(lambda: rig.remote.missing_ranges(), "the missing range")
    await rig.write()
    await rig.evicted(32)
    end = rig.remote.missing_ranges()[-1][1]  # an eviction that was in flight can add a second range
    assert "from offset 0" in rig.tiered.problems()[0] and set(rig.objects()) > set(objects)
    with pytest.raises(CorruptLog):
        await contents(rig.client)
    await rig.admin.delete_records({ORDERS: end})
    assert await rig.numbers() == [*range(end, 20), *range(20)] and not rig.tiered.problems()


@pytest.mark.extended
async def test_apply_sets_and_exports_the_settings_and_does_not_end_tiering_by_omission(rig, tmp_path):
    async def admin(*arguments):
        command = [sys.executable, "-m", "flyq", "admin", *arguments, "-b", rig.broker.address]
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=STDOUT, env=environment())
        return (await process.communicate())[0].decode(), process.returncode

    file, header = tmp_path / "state.toml", "[topics.orders]\npartitions = 1\n[topics.orders.configs]\n"
    file.write_text(header + '"remote.storage.enable" = true\n"local.retention.ms" = "2d"\n')
    output, code = await admin("apply", str(file), "--yes")
    assert code == 0 and rig.partition.config.local_ms == 2 * 86_400_000, output
    assert "remote.storage.enable" in (await admin("export"))[0].partition("[topics")[2]
    file.write_text(header)
    output, code = await admin("apply", str(file), "--yes")
    assert code and "remote.log.delete.on.disable=true" in output and rig.partition.config.tiered, output


async def test_records_expire_with_their_segment(rig):
    day, now = 86_400_000, time.time_ns() // 10**6
    await rig.create(remote_storage_enable=False, segment_bytes="64KiB", local_retention_bytes=-2)
    for days in range(6, 0, -1):
        await rig.write(20, timestamp=now - days * day)
        await until(lambda: rig.partition.replica.store.busy is None)
        rig.partition.replica.roll()
        rig.partition._driver.execute_outputs()
        await until(lambda: not rig.partition.log.segments[-1].size)
    await rig.admin.alter_configs("orders", {"remote.storage.enable": True, "segment.ms": 1000})
    await until(lambda: rig.remote and rig.remote.end >= 60, "the uploads")
    await rig.admin.alter_configs("orders", {"retention.ms": 5 * day + day // 2})
    await until(lambda: rig.remote.start, "the expiry", seconds=10)
    assert rig.remote.start == 20


@pytest.mark.parametrize("refusals", [2, 10**6])
async def test_enabling_waits_for_a_broker_that_is_starting(rig, monkeypatch, refusals):
    monkeypatch.setattr(tiered_storage, "_ASK_AGAIN_SECONDS", 0.001)
    monkeypatch.setattr(tiered_storage, "_ENABLE_SECONDS", 60 if refusals == 2 else 0.01)
    refused = repeat(NotReady("the broker is starting"), refusals)
    ask = mock.AsyncMock(side_effect=chain(refused, [tiered_storage._PeerStatus("", 0)]))
    monkeypatch.setattr(rig.tiered, "_ask", ask)
    with nullcontext() if refusals == 2 else pytest.raises(NotReady, match=r"broker 7 .* is starting"):
        assert await rig.tiered._problem_of(7, "") == ""


async def test_a_low_disk_frees_a_small_remainder(rig, monkeypatch):
    await rig.create(segment_bytes="1GiB", local_retention_bytes=-2)
    await rig.write(70)
    assert rig.partition.log.size_bytes > 70_000 and not rig.objects()
    monkeypatch.setattr(ReplicaContext, "disk_low", True)
    await until(lambda: not rig.partition.log.size_bytes, "the eviction")
    assert await rig.numbers() == list(range(70))
