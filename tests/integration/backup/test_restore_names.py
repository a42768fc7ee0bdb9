"""Restoring under another name or over an existing topic, and the time of the last backup."""

from __future__ import annotations

import asyncio
import time
from functools import partial

import aiohttp
import pytest
from msgspec.structs import astuple

from flyq import errors
from flyq.backup.directory import BackupDirectory
from flyq.backup.restoring.execution import RestoreRun
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.leaders import request_leaders
from flyq.model.messages.security import AclInfo
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from tests.support.backup.backups import ORDERS, broker, contents, produce, restore
from tests.support.waiting import until


class Interrupted(Exception):
    pass


@pytest.fixture
def path(tmp_path):
    return tmp_path / "backup"


@pytest.fixture
async def client(tmp_path, path):
    """A broker with a backup, in which `orders` has the keys a and b."""
    async with broker(tmp_path / "data") as client:
        await client.admin.create_topics({"orders": {"num_partitions": 2}, "other": None})
        await produce(client, "ab")
        await client.admin.reset_group_offsets("billing", {ORDERS: 1})
        await client.admin.create_backup(path)
        yield client


async def keys(client, topic: str) -> list[tuple[int, bytes]]:
    return [(record.offset, record.key) for record in (await contents(client, topic))[2]]


async def committed(client) -> dict[str, int]:
    """The group's offsets in partition 0, by topic."""
    offsets = (await client.admin.export_group_offsets("billing"))["offsets"]
    return {entry["topic"]: entry["offset"] for entry in offsets if entry["partition"] == 0}


async def kept_topics(client) -> list[str]:
    return [topic.name for topic in await client.admin.list_topics() if ".replaced-" in topic.name]


async def recreate(client, new_keys: str) -> None:
    await client.admin.delete_topics(["orders"])
    await client.admin.create_topics(["orders"])
    await produce(client, new_keys)


def interrupt_after(monkeypatch, is_last) -> None:
    """Fail once, after the cluster has handled the first request that `is_last` selects."""
    call = Remote.call

    async def failing(self, api, request):
        result = await call(self, api, request)
        if not getattr(request, "validate_only", False) and is_last(api, request):
            monkeypatch.setattr(Remote, "call", call)
            raise Interrupted
        return result

    monkeypatch.setattr(Remote, "call", failing)


@pytest.mark.slow
async def test_a_renamed_topic_gets_the_offsets_and_resumes_only_from_its_source(client, path, monkeypatch) -> None:
    admin = client.admin
    interrupt_after(monkeypatch, lambda api, _: api is apis.RESTORE_TOPIC)
    with pytest.raises(Interrupted):
        await admin.restore_backup(path, ["orders"], rename={"orders": "copy"})
    for rename, error in (
        ({"other": "copy"}, errors.TopicExists),
        ({"other": "a b"}, errors.InvalidName),
        ({"orders": "x"}, errors.UnknownTopic),
    ):
        with pytest.raises(error):
            await admin.restore_backup(path, ["other"], rename=rename)
    with pytest.raises(errors.UsageError, match="would both be restored as other"):
        await admin.restore_backup(path, rename={"orders": "other"})
    await admin.reset_group_offsets("billing", {ORDERS: 2})
    await admin.restore_backup(path, ["orders"], rename={"orders": "copy"})
    assert await keys(client, "copy") == await keys(client, "orders") == [(0, b"a"), (1, b"b")]
    assert await committed(client) == {"copy": 1, "orders": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_last",
    [
        lambda api, request: api is apis.FREEZE_TOPIC,
        lambda api, request: api is apis.RESTORE_TOPIC and request.topic.name != "orders",
        lambda api, request: api is apis.RESTORE_TOPIC and request.complete is not None,
        lambda api, request: api is apis.RESTORE_TOPIC and request.replaces is not None,
    ],
    ids=["frozen", "copy created", "copy complete", "replaced"],
)
async def test_an_interrupted_replacement_keeps_every_record(client, path, monkeypatch, is_last) -> None:
    await recreate(client, "xyz")
    await client.admin.delete_records({ORDERS: 1})
    with pytest.raises(errors.TopicExists, match=r"--replace.*automatically"):
        await client.admin.restore_backup(path, ["orders"])
    interrupt_after(monkeypatch, is_last)
    with pytest.raises(Interrupted):
        await client.admin.restore_backup(path, ["orders"], replace=True)
    await client.admin.restore_backup(path, ["orders"], replace=True)
    [kept] = await kept_topics(client)
    assert await keys(client, kept) == [(1, b"y"), (2, b"z")]
    assert await keys(client, "orders") == [(0, b"a"), (1, b"b")]
    assert await committed(client) == {"orders": 1}


@pytest.mark.slow
async def test_a_topic_that_appears_after_the_preview_is_replaced(client, path, monkeypatch) -> None:
    await client.admin.delete_topics(["orders"])

    async def validate(self) -> None:
        await client.admin.create_topics(["orders"])

    monkeypatch.setattr(RestoreRun, "validate", validate)
    await client.admin.restore_backup(path, ["orders"], replace=True)
    assert (await kept_topics(client), await keys(client, "orders")) == ([], [(0, b"a"), (1, b"b")])


@pytest.mark.slow
async def test_a_partition_that_is_added_just_before_the_freeze_is_kept(client, path, monkeypatch) -> None:
    await recreate(client, "x")
    call = Remote.call

    async def adding(self, api, request):
        if api is apis.FREEZE_TOPIC and not request.validate_only:
            monkeypatch.setattr(Remote, "call", call)
            await client.admin.alter_topics({"orders": {"num_partitions": 2}})
            async with client.producer() as producer:
                await producer.send_and_wait("orders", b"", key=b"late", partition=1)
        return await call(self, api, request)

    monkeypatch.setattr(Remote, "call", adding)
    await client.admin.restore_backup(path, ["orders"], replace=True)
    [kept] = await kept_topics(client)
    assert [record.key for record in (await contents(client, kept, 1))[2]] == [b"late"]


@pytest.mark.slow
@pytest.mark.parametrize("previewed", [True, False])
async def test_a_topic_that_cannot_be_copied_stays_open(client, path, monkeypatch, previewed) -> None:
    await recreate(client, "x")

    async def refuse(self, topic, *arguments):
        raise errors.NotAuthorized(f"may not read topic {topic}")

    with monkeypatch.context() as patch:
        patch.setattr(Remote, "call_leader", refuse)
        with pytest.raises(errors.NotAuthorized):
            if previewed:
                await client.admin.restore_backup(path, ["orders"], replace=True)
            else:
                await restore(client, path, topics=["orders"], replace=True)
    assert not any(topic.incomplete for topic in (await Remote(client).metadata()).topics)


@pytest.mark.slow
async def test_kept_records_do_not_expire_and_a_change_of_their_acls_is_reported(client, path) -> None:
    await recreate(client, "x")
    remote = Remote(client)
    target = await remote.metadata()
    target.acls_enforced = True
    target.acls = [AclInfo(*astuple(Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "orders", allow=False)))]
    options = RestoreOptions(["orders"], replace=True)
    plan = RestorePlan(BackupDirectory(str(path)).read_manifest(), target, options, remote.principal, 0)
    await client.admin.restore_backup(path, ["orders"], replace=True)
    [kept] = (topic for topic in (await remote.metadata()).topics if ".replaced-" in topic.name)
    assert kept.configs["retention.strategy"] == "none"
    assert f"other ACLs apply to {kept.name} than to orders; check who can access it" in plan.warnings
    [warning] = await client.admin.restore_backup(path, ["orders"], replace=True)
    assert "was already restored from this backup" in warning


@pytest.mark.slow
async def test_a_restore_waits_for_a_transaction_that_outlasts_its_requests(client, path, caplog, monkeypatch) -> None:
    call_leader = Remote.call_leader

    async def timing_out_early(self, topic, api, request, *payload):
        with monkeypatch.context() as patch:
            if api is apis.EXPORT_RECORDS and request.frozen and "the restore waits" not in caplog.text:
                patch.setattr("flyq.client.bulk.remote.request_leaders", partial(request_leaders, timeout=0.1))
            return await call_leader(self, topic, api, request, *payload)

    await recreate(client, "")
    monkeypatch.setattr(Remote, "call_leader", timing_out_early)
    monkeypatch.setattr("flyq.client.bulk.concurrency.CONCURRENCY", 1)
    async with client.producer(transactional_id="t") as producer, producer.transaction():
        await (await producer.send("orders", b"", key=b"late", partition=0))
        restoring = asyncio.create_task(client.admin.restore_backup(path, ["orders"], replace=True))
        await until(lambda: restoring.done() or "open transaction of 't'" in caplog.text)
    await restoring
    [kept] = await kept_topics(client)
    assert [key for _, key in await keys(client, kept)] == [b"late"]
    await produce(client, "z")


@pytest.mark.slow
async def test_a_transaction_that_commits_after_the_freeze_is_kept(client, path, monkeypatch) -> None:
    await recreate(client, "")
    frozen, call_leader = asyncio.Event(), Remote.call_leader

    async def signalling(self, topic, api, request, *payload):
        if api is apis.EXPORT_RECORDS and request.frozen:
            frozen.set()
        return await call_leader(self, topic, api, request, *payload)

    monkeypatch.setattr(Remote, "call_leader", signalling)
    async with client.producer(transactional_id="t") as producer:
        with pytest.raises(Interrupted):
            async with producer.transaction():
                await (await producer.send("orders", b"", key=b"aborted"))
                raise Interrupted
        async with producer.transaction():
            await (await producer.send("orders", b"", key=b"committed"))
            restoring = asyncio.create_task(client.admin.restore_backup(path, ["orders"], replace=True))
            await asyncio.wait_for(frozen.wait(), 60)
    await restoring
    [kept] = await kept_topics(client)
    assert [key for _, key in await keys(client, kept)] == [b"committed"]


async def test_the_time_of_the_last_backup_survives_a_restart(tmp_path, path) -> None:
    async def samples(client) -> list[float]:
        async with aiohttp.ClientSession() as session, session.get(f"http://{client.address}/metrics") as response:
            lines = (await response.text()).splitlines()
        return [float(line.split()[1]) for line in lines if line.startswith("flyq_last_backup_timestamp_seconds")]

    async with broker(tmp_path / "data") as client:
        assert await samples(client) == []
        before = int(time.time())
        await client.admin.create_backup(path)
        [completed] = await samples(client)
        assert before <= completed <= time.time()
    async with broker(tmp_path / "data") as client:
        assert await samples(client) == [completed]
