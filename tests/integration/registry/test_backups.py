"""Ids keep their meaning through backups, restores, failovers and imports."""

import shutil

import pytest

from flyq.backup.creating.create import BackupRun
from flyq.errors import RegistryRefused
from tests.support.backup.backups import broker, contents, produce
from tests.support.kafka.migration import migration
from tests.support.registry import Registry, framed, record, referring

pytestmark = pytest.mark.slow


async def send(client, body, topic="orders"):
    """Register a schema, and write a record with it. Return its id."""
    schema_id = await Registry(client.address).register(f"{topic}-value", body)
    await produce(client, [1], framed(schema_id), topic)
    return schema_id


@pytest.fixture
async def source(tmp_path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders", "plain"])
        await produce(client, [1], b"{}", "plain")
        yield client


@pytest.fixture
async def target(tmp_path):
    async with broker(tmp_path / "target") as client:
        yield client


@pytest.fixture
def location(tmp_path):
    return str(tmp_path / "backups")


@pytest.mark.parametrize("has_registry", [True, False])
async def test_a_backup_has_the_schemas_of_its_records(source, target, location, monkeypatch, has_registry):
    if has_registry:
        await send(source, record("a"))
    copy, late = BackupRun._copy, []

    async def copy_after_a_write(run, topic, *arguments):
        if topic.name == "orders" and not late:
            late.append(await send(source, record()))
        await copy(run, topic, *arguments)

    monkeypatch.setattr(BackupRun, "_copy", copy_after_a_write)
    await source.admin.create_backup(location)
    await target.admin.restore_backup(location, ["orders"])
    assert (await contents(target))[2][-1].value == framed(late[0])
    assert await Registry(target.address).schema(late[0]) == record()["schema"]


async def test_a_failover_gives_out_no_id_that_was_lost(source, target, location):
    standby = Registry(target.address)
    await source.admin.create_backup(location)
    await target.admin.restore_backup(location, ["orders"], standby=True)
    assert await standby.error("POST", "/subjects/a/versions", record(), "standby") == 42205
    kept = await send(source, record("a", "b"))
    await source.admin.create_backup(location)
    await target.admin.restore_backup(location, ["orders"], standby=True)
    lost = await send(source, record("a"))
    await target.admin.restore_backup(location, ["orders"])
    assert await standby.schema(kept) == record("a", "b")["schema"]
    new = await send(target, record("b"))
    assert new > lost + 999_999
    assert await send(target, record()) == new + 1


async def test_a_backup_from_before_the_first_schema_gives_out_no_lost_id(source, target, location):
    await source.admin.create_backup(location)
    lost = await send(source, record("a"))
    await target.admin.restore_backup(location)
    assert await send(target, record("b")) > lost


async def test_a_copied_data_directory_gives_out_no_lost_id(tmp_path):
    async with broker(tmp_path / "original") as client:
        await Registry(client.address).register("a", record("a"))
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    async with broker(tmp_path / "copy") as client:
        assert await Registry(client.address).register("b", record("b")) > 2


async def test_a_registry_in_use_gains_only_the_missing_schemas_of_the_records(source, target, location):
    theirs, ours = Registry(source.address), Registry(target.address)
    await theirs.register("unused", record("unused"))
    await theirs.register("shared", record("old"))
    outer = await send(source, referring("shared"))
    await ours.register("shared", record("new"))
    await source.admin.create_backup(location)
    assert "2 schema(s)" in "".join(await target.admin.restore_backup(location, ["orders"]))
    [reference] = (await ours.get(f"/schemas/ids/{outer}"))["references"]
    assert (await ours.get(f"/subjects/shared/versions/{reference['version']}"))["schema"] == record("old")["schema"]
    assert (
        (await ours.get("/subjects/shared/versions/latest"))["schema"]
        == await ours.schema(1)
        == record("new")["schema"]
    )
    assert await ours.register("next", record("next")) > outer


async def test_records_whose_id_means_another_schema_are_not_restored(source, target, location):
    assert await send(source, record("a")) == await Registry(target.address).register("other", record("b"))
    await source.admin.create_backup(location)
    with pytest.raises(RegistryRefused, match="orders need schema 1, but this cluster has given that id"):
        await target.admin.restore_backup(location, ["orders", "plain"])
    assert [topic.name for topic in await target.admin.list_topics()] == ["_schemas"]
    await target.admin.restore_backup(location, ["plain"])
    await target.admin.restore_backup(location, ["orders", "_schemas"], rename={"_schemas": "_schemas-old"})
    assert len((await contents(target))[2]) == 1


@pytest.mark.parametrize("deleted_in", ["source", "target"])
async def test_the_id_of_a_deleted_schema_gets_no_other_meaning(source, target, location, deleted_in):
    await target.admin.create_topics(["other"])
    assert await send(source, record("a")) == await send(target, record("b"), "other")
    client, subject = (source, "orders-value") if deleted_in == "source" else (target, "other-value")
    await Registry(client.address).delete_permanently(subject)
    await source.admin.create_backup(location)
    with pytest.raises(RegistryRefused, match="orders need schema 1, but this cluster has given that id"):
        await target.admin.restore_backup(location, ["orders"])


async def test_replacing_all_topics_keeps_later_schemas(source, location):
    registry = Registry(source.address)
    deleted = await send(source, record("a", "b"))
    await source.admin.create_backup(location)
    later = await send(source, record("a"))
    await registry.ok("DELETE", "/subjects/orders-value/versions/1")
    await registry.ok("DELETE", "/subjects/orders-value/versions/1?permanent=true")
    await source.admin.restore_backup(location, replace=True)
    assert await registry.schema(later) == record("a")["schema"]
    assert await registry.schema(deleted) == record("a", "b")["schema"]


async def test_an_import_from_kafka_carries_the_schemas(tmp_path, monkeypatch):
    async with migration(tmp_path, monkeypatch) as m:
        schema_id = await Registry(str(m.old._bootstrap[0])).register("orders-value", record("a"))
        assert not (await m.run(finish=True)).report.problems
        registry = Registry(m.destination.address)
        assert await registry.schema(schema_id) == record("a")["schema"]
        assert await registry.register("orders-value", record()) > schema_id + 1


@pytest.mark.parametrize(
    ("subject", "in_flyq", "problem"),
    [("orders-value", "", "is unknown"), ("shop.Order", "b", "is another schema"), ("orders-value", "a", "")],
)
async def test_an_import_that_would_leave_ids_wrong_fails(tmp_path, monkeypatch, subject, in_flyq, problem):
    async with migration(tmp_path, monkeypatch) as m:
        schema_id = await Registry(str(m.old._bootstrap[0])).register(subject, record("a"))
        if in_flyq:
            assert await Registry(m.destination.address).register("other", record(in_flyq)) == schema_id
        await m.old.admin.create_topics({"plain": {"num_partitions": 1}})
        async with m.old.producer(compression="zstd") as producer:
            await producer.send_and_wait("orders", framed(schema_id))
            await producer.send_and_wait("plain", framed(schema_id + 1))
        await m.run(select_topics=lambda _: ["plain"], finish=True)
        options = {"select_topics": lambda _: ["orders"], "finish": True}
        if problem:
            run = await m.run("orders", **options)
            [error] = run.report.problems.values()
            assert f"schema id {schema_id}, which {problem}" in error.message and not run.topics[0].is_open
        assert (await m.run(allow_other_schemas=bool(problem), **options)).topics[0].is_open
