"""Verifying, moving, leaving and giving up the remote store, also by the guide's procedures (U1, U14, U15, U18)."""

import asyncio
import errno
import json
import os
import re
import shutil
import sys
import textwrap
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest

import flyq
from flyq.app.config import StorageSection
from flyq.broker import tiered_storage
from flyq.broker.monitoring import health
from flyq.host.remote_store.directory_store import DirectoryBackend
from flyq.model.errors import CorruptLog, InvalidConfig, InvalidRequest
from flyq.remote import checked_store
from flyq.remote.eviction import Reason
from flyq.remote.upload import rebuild_object
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.trimmer import Trimmer
from flyq.replica.tiering import driver as tiering
from flyq.replica.tiering import removal as remote_removal
from flyq.replica.tiering import verification as remote_verification
from tests.support.backup.backups import contents, produce
from tests.support.brokers.evictions import enable_tiering, evict, partitions_of, raise_local_start, upload
from tests.support.commands import ROOT, environment
from tests.support.kafka.listener import kafka_broker
from tests.support.manual.console import run_step
from tests.support.waiting import until

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guides/tiered-storage.md").read_text()


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr(tiering, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(remote_removal, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(remote_verification, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(remote_verification, "FIRST_RETRY_SECONDS", 0.02)
    monkeypatch.setattr(checked_store, "OUTAGE_SECONDS", 0.05)
    monkeypatch.setattr(tiered_storage, "_MARKER_INTERVAL_SECONDS", 0.05)


class Rig:
    def __init__(self, broker, client, directory, store):
        self.broker, self.client, self.admin = broker, client, client.admin
        self.directory, self.store = directory, store

    async def fill(self):
        """Give `orders` the offsets 0 to 5 in three objects, which are evicted."""
        await self.admin.create_topics({"orders": {"num_partitions": 1, "configs": {"retention.ms": -1}}})
        await produce(self.client, range(6))
        await evict(self.broker, "orders", (2, 4))

    async def fill_both_tiers(self):
        """Like `fill`, but evict nothing."""
        await self.admin.create_topics({"orders": {"num_partitions": 1, "configs": {"retention.ms": -1}}})
        await produce(self.client, range(6))
        await enable_tiering(self.broker, "orders")
        for end in (2, 4, 6):
            await upload(self.broker, partitions_of(self.broker, "orders")[0], end, 1 << 20)

    async def local_start_on_a_low_disk(self):
        """Let the leader evict and repair all that it can, and return the local start that results."""
        [partition], leaders = partitions_of(self.broker, "orders"), self.broker.core._running.tiered.tiering
        await until(lambda: partition.replica.leader.serving and partition.high_watermark == 6)
        led = leaders._current(partition)

        async def is_idle():
            await leaders.free_space({partition.replica.state.leader: 1 << 30})
            leaders._visit(led)
            return led.eviction is None and led.repair is None

        with mock.patch.object(ReplicaContext, "measure_shortfall", return_value=1 << 30):
            await until(is_idle, "the end of the eviction")
        await until(lambda: partition.replica.store.busy is None)
        return partition.local_start_offset

    def spoil(self, fault):
        """Lose or damage the object of offsets 2 and 3, and return a function that repairs it."""
        original = (path := self.objects()[1]).read_bytes()
        path.unlink() if fault == "missing" else path.write_bytes(original[:70] + b"?" + original[71:])
        return lambda: path.write_bytes(original)

    def objects(self):
        return sorted(self.store.glob("*/*/*/0*-*-*"))

    def failures(self):
        return [reason.text for reason in health.failures(self.broker.core.facts())]

    def notices(self):
        return [(it.code, it.advisory, it.text) for it in health.notices(self.broker.core.facts())]

    async def shell(self, command):
        """Run a line of the guide, which must succeed."""
        for shown, actual in (("/mnt", self.directory), ("/backups", self.directory), ("events", "orders")):
            command = command.replace(shown, str(actual))
        env = environment(FLYQ_BOOTSTRAP_SERVERS=self.broker.address)
        env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
        return await asyncio.to_thread(run_step, command, env, self.directory)

    async def verify(self, options=""):
        output = await self.shell(f"flyq admin store verify --format json {options} 2>/dev/null; echo $?")
        document, code = output.strip().rsplit("\n", 1)
        return int(code), json.loads(document)


@asynccontextmanager
async def started(directory, name="old"):
    (store := directory / name).mkdir(exist_ok=True)
    storage = StorageSection(reserve_bytes=0, remote_url=str(store), housekeeping_interval_ms=50)
    async with kafka_broker(directory, storage=storage) as broker, flyq.connect(broker.address) as client:
        yield Rig(broker, client, directory, store)


@pytest.fixture
async def rig(tmp_path):
    async with started(tmp_path) as made:
        await made.fill()
        yield made


def procedure(title):
    section = GUIDE.partition(f"## {title}\n")[2].partition("\n## ")[0]
    return [textwrap.dedent(block).strip().splitlines() for block in re.findall(r"(?s)```sh\n(.*?)```", section)]


async def test_moving_the_store(tmp_path):
    [first_copy], [second_copy, verification] = procedure("Move the store")
    async with started(tmp_path) as rig:
        await rig.fill()
        await rig.shell(first_copy)
        await produce(rig.client, range(6, 8))
        await evict(rig.broker, "orders")
        expected = await contents(rig.client)
    async with started(tmp_path, "new") as rig:
        [failure] = await until(rig.failures, "the report")
        assert "1 object(s) of orders-0 are missing from the remote store: offsets 6 to 7" in failure
        await rig.shell(second_copy)
        assert await rig.shell(verification) == "4 objects of 1 partitions checked: all are intact\n"
        shutil.rmtree(tmp_path / "old")
        assert not rig.failures() and await contents(rig.client) == expected


async def test_leaving_tiered_storage(rig):
    await produce(rig.client, range(6, 8))
    await rig.admin.reset_group_offsets("readers", {flyq.TopicPartition("orders", 0): 3})
    expected, [commands] = await contents(rig.client), procedure("Leave tiered storage")
    for command in commands:
        await rig.shell(command)
    [original] = [topic.name for topic in await rig.admin.list_topics() if topic.name.startswith("orders.replaced-")]
    await rig.admin.delete_topics([original])
    await until(lambda: not len(rig.broker.core.image.remote.retired), "the removal")
    assert "not in use" in await rig.shell("flyq admin store give-up --dry-run") and not rig.objects()
    assert partitions_of(rig.broker, "orders")[0].remote_log is None and await contents(rig.client) == expected
    assert [it.offset for it in (await rig.admin.group_offsets("readers")).values()] == [3]


async def test_a_deletion_in_the_store_is_noticed_without_a_read(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_verification, "INTERVAL_SECONDS", 0.05)
    async with started(tmp_path) as rig:
        await rig.fill()
        rig.objects()[0].unlink()
        [failure] = await until(rig.failures, "the report")
        assert "offsets 0 to 1" in failure
        await rig.admin.delete_records({flyq.TopicPartition("orders", 0): 2})
        assert not rig.failures()


async def test_the_command_finds_damage_only_in_the_contents_and_health_notices_the_repair(rig):
    original = (path := rig.objects()[1]).read_bytes()
    path.write_bytes(original[:70] + b"?" + original[71:])
    assert (await rig.verify())[0] == 0 and not rig.failures()
    code, document = await rig.verify("--contents")
    fault = {"kind": "damaged", "from_offset": 2, "to_offset": 4, "objects": 1, "first_object": str(path)}
    assert (code, document["faults"]) == (10, [{"topic": "orders", "partition": 0, **fault}])
    assert "are damaged" in rig.failures()[0]
    path.write_bytes(original)
    await until(lambda: not rig.failures(), "the end of the report")


async def test_an_object_beyond_the_end_is_advice_and_stays(rig):
    (beyond := rig.objects()[0].with_name(f"{6:020}-{9:020}-{1:016x}")).touch()
    output = await rig.shell("flyq admin store verify")
    assert re.search(r"orders +0 +beyond-end +6 +8 +1 ", output) and not rig.failures()
    assert [notice[:2] for notice in rig.notices()] == [("remote-comparison", False)] and beyond.exists()


async def test_a_store_that_cannot_be_listed_is_not_called_complete(rig, monkeypatch):
    def refuse(prefix):
        raise PermissionError("AccessDenied")

    monkeypatch.setattr(partitions_of(rig.broker, "orders")[0]._context.remote.store._backend, "_list", refuse)
    monkeypatch.setattr("flyq.client.admin.remote_store._RETRY_SECONDS", 0)
    rig.broker.core._running.tiered.verifier._logs.clear()  # as on a new leader
    [(code, is_advisory, text)] = await until(rig.notices, "the notice")
    assert (code, is_advisory) == ("remote-comparison", False) and "AccessDenied" in text and not rig.failures()
    [check] = await rig.admin.verify_remote_store(await rig.admin.describe_partitions(["orders"]))
    assert "AccessDenied" in check.error.message and not check.faults


async def test_a_lost_store_is_given_up_once_no_topic_uses_it(tmp_path):
    async with started(tmp_path) as rig:
        await rig.fill()
        await produce(rig.client, range(6, 8))
        old = rig.objects()
    async with started(tmp_path, "new") as rig:
        assert "`flyq admin store give-up`" in (await until(rig.failures, "the report"))[0]
        with pytest.raises(InvalidRequest, match="still use the remote store: orders"):
            await rig.admin.give_up_remote_store()
        await rig.admin.alter_configs("orders", {"remote.storage.enable": False, "remote.log.delete.on.disable": True})
        assert "--yes" in await rig.shell("! flyq admin store give-up")
        assert "would be given up" in await rig.shell("flyq admin store give-up --dry-run")
        with pytest.raises(InvalidConfig, match="`flyq admin store give-up`"):
            await rig.admin.alter_configs("orders", {"remote.storage.enable": True})
        with pytest.raises(InvalidConfig, match=r"is missing.*`flyq admin store give-up`"):
            await rig.admin.create_topics({"other": {"configs": {"remote.storage.enable": True}}})
        assert "given up" in await rig.shell("flyq admin store give-up --yes") and not rig.failures()
        await evict(rig.broker, "orders")
        assert not rig.failures() and [record.offset for record in (await contents(rig.client))[2]] == [6, 7]
    assert len(old) == 3 and all(path.exists() for path in old)


@pytest.mark.parametrize("fault", ["missing", "damaged"])
async def test_a_lost_object_is_uploaded_again_before_an_eviction_is_due(tmp_path, fault):
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        expected, originals = await contents(rig.client), {path: path.read_bytes() for path in rig.objects()}
        rig.spoil(fault)
        states = await rig.admin.describe_partitions(["orders"])
        await rig.admin.verify_remote_store(states, contents=True)
        lost = list(originals)[1]
        await until(lambda: lost.exists() and lost.read_bytes() == originals[lost] and not rig.failures(), "the repair")
        assert rig.objects() == list(originals)
        assert await rig.local_start_on_a_low_disk() == 6 and await contents(rig.client) == expected


async def test_objects_with_transactions_are_rebuilt_with_their_outcomes(tmp_path):
    async with started(tmp_path) as rig:
        await rig.admin.create_topics({"orders": {"num_partitions": 1, "configs": {"retention.ms": -1}}})
        async with rig.client.producer(transactional_id="writer") as producer:
            for commits in (False, True, False):
                async with producer.transaction() as transaction:
                    for _ in range(2):
                        await producer.send_and_wait("orders", b"value")
                    if not commits:
                        await transaction.abort()
        await enable_tiering(rig.broker, "orders")
        [partition] = partitions_of(rig.broker, "orders")
        await until(lambda: partition.last_stable_offset == 9, "the markers")
        for end in (1, 7, 9):  # which separates aborted batches from their markers
            await upload(rig.broker, partition, end, 1 << 20)
        await raise_local_start(partition, 1)
        originals = {path: path.read_bytes() for path in rig.objects()[1:]}
        for path in originals:
            path.unlink()
        await rig.admin.verify_remote_store(await rig.admin.describe_partitions(["orders"]))
        await until(lambda: all(path.exists() for path in originals), "the repairs")
        assert len(originals) == 2 and {path: path.read_bytes() for path in originals} == originals


async def test_an_object_that_the_store_keeps_failing_to_read_is_uploaded_again(tmp_path, monkeypatch):
    monkeypatch.setattr(tiering, "_CONFIRM_AGAIN_SECONDS", 0.02)
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        expected, path, get = await contents(rig.client), rig.objects()[1], DirectoryBackend._get
        os.link(path, broken := tmp_path / "broken")

        def fail_for_that_file(backend, name, *arguments):
            if name.endswith(path.name) and path.samefile(broken):
                raise OSError(errno.EIO, "Input/output error")
            return get(backend, name, *arguments)

        monkeypatch.setattr(DirectoryBackend, "_get", fail_for_that_file)
        assert await rig.local_start_on_a_low_disk() == 6 and await contents(rig.client) == expected
        assert path.read_bytes() == broken.read_bytes() and not rig.failures()


@pytest.mark.parametrize("start", [1, 3])
async def test_an_object_is_uploaded_again_after_a_deletion_inside_it(tmp_path, start):
    """The deletion ends inside a batch, or takes most of a sealed segment, which would be worth a trim."""
    async with started(tmp_path) as rig:
        await rig.admin.create_topics({"orders": {"num_partitions": 1, "configs": {"retention.ms": -1}}})
        async with rig.client.producer(linger_ms=10_000, batch_size=1 << 20) as producer:
            for sizes in ((1, 1), (900_000,), (200_000,), (1, 1)):
                for size in sizes:
                    await producer.send("orders", os.urandom(size))
                await producer.flush()
        await enable_tiering(rig.broker, "orders")
        [partition] = partitions_of(rig.broker, "orders")
        await upload(rig.broker, partition, 6, 1 << 20)
        partition.replica.roll()
        partition._driver.execute_outputs()
        await rig.admin.delete_records({flyq.TopicPartition("orders", 0): start})
        await until(lambda: partition.log.compaction.may_trim() or start == 1)
        assert not await Trimmer(partition._context, None, None).select([partition])
        expected, original = await contents(rig.client), (path := rig.objects()[0]).read_bytes()
        path.unlink()
        assert await rig.local_start_on_a_low_disk() == 6 and await contents(rig.client) == expected
        assert path.read_bytes() == original


@pytest.mark.parametrize(
    ("outcomes", "is_rebuilt"), [("cc", True), ("ac", False), ("Aa", False), ("ca", True)], ids=str
)
async def test_a_deleted_batch_that_was_aborted_is_never_uploaded_as_committed(tmp_path, outcomes, is_rebuilt):
    """A deletion separates two batches. `A` is an aborted batch that shares its transaction with the next one."""
    async with started(tmp_path) as rig:
        await rig.admin.create_topics({"orders": {"num_partitions": 1, "configs": {"retention.ms": -1}}})
        async with rig.client.producer(transactional_id="writer") as producer:
            for batches in [outcomes] if outcomes == "Aa" else outcomes:
                async with producer.transaction() as transaction:
                    for _ in batches:
                        last = await producer.send_and_wait("orders", b"value")
                    if batches != "c":
                        await transaction.abort()
        await enable_tiering(rig.broker, "orders")
        [partition] = partitions_of(rig.broker, "orders")
        await until(lambda: partition.last_stable_offset == last.offset + 2, "the markers")
        await upload(rig.broker, partition, last.offset + 2, 1 << 20)
        await rig.admin.delete_records({flyq.TopicPartition("orders", 0): last.offset})
        rebuilt = rebuild_object(partition.log, partition.remote_log, next(partition.remote_log.objects()))
        assert (rebuilt and rebuilt.data) == (rig.objects()[0].read_bytes() if is_rebuilt else None)


@pytest.mark.parametrize("remedy", ["put back", "delete"])
async def test_health_names_the_way_past_an_object_that_is_partly_evicted(tmp_path, monkeypatch, remedy):
    monkeypatch.setattr("flyq.replica.tiering.leader.rebuild_object", lambda *_: None)  # as if a segment were gone
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        await rig.admin.verify_remote_store(await rig.admin.describe_partitions(["orders"]))
        await raise_local_start(partitions_of(rig.broker, "orders")[0], 3)
        repair = rig.spoil("missing")
        with pytest.raises(CorruptLog):
            await contents(rig.client)
        assert await rig.local_start_on_a_low_disk() == 3
        advice = rig.failures()[0]
        assert "gives up all records from offset 0 to 3" in advice
        if remedy == "delete":
            await rig.shell(f"{advice.split('`')[1]} --yes")
        else:
            repair()
        await until(lambda: not rig.failures(), "the end of the report")
        assert await rig.local_start_on_a_low_disk() == 6
        assert (await contents(rig.client))[2][0].offset == (4 if remedy == "delete" else 0)


async def test_an_object_that_is_lost_after_its_upload_is_repaired_before_its_eviction(tmp_path):
    async with started(tmp_path) as rig:
        configs = {"remote.storage.enable": True, "segment.bytes": 4096, "retention.ms": -1}
        await rig.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})
        async with rig.client.producer() as producer:
            for _ in range(6):
                await producer.send_and_wait("orders", os.urandom(2100))
        [partition] = partitions_of(rig.broker, "orders")
        await until(lambda: partition.remote_log and partition.remote_log.end == 5, "the uploads of sealed segments")
        await rig.admin.verify_remote_store(await rig.admin.describe_partitions(["orders"]))
        rig.spoil("missing")
        await rig.admin.alter_configs("orders", {"local.retention.bytes": 0})
        await until(lambda: partition.local_start_offset >= 4, "the eviction")
        assert len((await contents(rig.client))[2]) == 6


async def test_a_new_leader_finds_a_loss_before_it_evicts(tmp_path, monkeypatch):
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        expected = await contents(rig.client)
    rig.spoil("missing")
    monkeypatch.setattr(remote_verification, "POLL_SECONDS", 600)
    async with started(tmp_path) as rig:
        await until(lambda: partitions_of(rig.broker, "orders"))
        assert await rig.local_start_on_a_low_disk() == 6 and await contents(rig.client) == expected


async def test_in_an_outage_only_a_low_disk_evicts(tmp_path, monkeypatch):
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        [partition], tiered = partitions_of(rig.broker, "orders"), rig.broker.core._running.tiered
        monkeypatch.setattr(partition._context.remote.store._backend, "_get", mock.Mock(side_effect=TimeoutError))
        await until(lambda: tiered.store.is_unreachable, "the outage")
        monkeypatch.setattr("flyq.remote.eviction.local_limit_offset", lambda tiers: 6)
        assert tiered.tiering._next_eviction(tiered.tiering._current(partition)).reason is Reason.STORE_UNAVAILABLE
        assert await rig.local_start_on_a_low_disk() == 6


async def test_a_store_that_has_lost_its_marker_is_not_an_outage(tmp_path):
    async with started(tmp_path) as rig:
        await rig.fill_both_tiers()
        shutil.rmtree(rig.store)
        failed = partitions_of(rig.broker, "orders")[0]._context.remote.store.failed_requests
        await until(lambda: failed["marker"] >= 2, "two checks")
        assert await rig.local_start_on_a_low_disk() == 0 and len((await contents(rig.client))[2]) == 6


async def test_a_verification_keeps_its_findings_while_the_background_work_starts(rig, monkeypatch):
    verifier = rig.broker.core._running.tiered.verifier
    compare = verifier._compare

    async def compare_unregistered(*arguments):
        response = await compare(*arguments)
        verifier._logs.clear()  # as `Verifier.run` does that has yet to learn of the leadership
        return response

    monkeypatch.setattr(verifier, "_compare", compare_unregistered)
    rig.objects()[1].unlink()
    [check] = await rig.admin.verify_remote_store(await rig.admin.describe_partitions(["orders"]))
    assert [(fault.kind, fault.from_offset) for fault in check.faults] == [("missing", 2)]
