"""Parked jobs, schedules, Django tasks and unfinished imports of a release continue in the working tree."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing
from pathlib import Path

import pytest

import flyq
from flyq.client.periodic.store import read_states
from flyq.tasks.messages import Event, Job, decode_job
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT, JOURNAL_RELEASES, Version, on_releases
from tests.support.backup.backups import ORDERS, broker, contents, produce
from tests.support.clusters.cluster import TIMEOUT
from tests.support.groups.share_members import ShareMember
from tests.support.kafka.listener import kafka_broker
from tests.support.kafka.migration import produce_keys

pytestmark = [pytest.mark.slow, on_releases(*JOURNAL_RELEASES)]


async def test_parked_jobs_survive_a_crash_and_a_restore(release: Version, tmp_path: Path) -> None:
    async def assert_parked(client: flyq.Client) -> None:
        await client.producer().send_and_wait("t", b"new")
        async with asyncio.timeout(TIMEOUT), client.worker("t", group_id="g") as worker:
            # A job that has lost its delay or its acknowledgement would come first.
            assert (await anext(aiter(worker))).record.value == b"new"
            jobs = (await client.admin.group_lag("g"))[flyq.TopicPartition("t", 0)].jobs
            assert jobs.retrying == 4_000, jobs

    backup = tmp_path / "backup"
    async with deploy(release, tmp_path / "old", "standalone") as old:
        client, [node] = await old.client(), old.nodes.values()
        await client.admin.create_topics(["t"])
        await client.producer().send_many("t", [b"job"] * 4_001)
        with closing(await old.open(node, TIMEOUT)) as connection:
            member = await ShareMember(connection).join()
            await member.postpone(4_000, 3_600_000)
            await member.acknowledge(await member.take(1))
            await member.leave()
        await release.run("flyq", "admin", "backup", "create", backup, "-b", node.address)
        assert (backup / "manifest").read_bytes().startswith(b"flyq-backup 3 ")
        await node.kill()
        await start(CURRENT, node)
        await assert_parked(client)
    async with broker(tmp_path / "new") as new:
        await new.admin.restore_backup(backup)
        await assert_parked(new)


async def test_a_schedule_continues_with_its_first_missed_tick(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path, "standalone") as cluster, asyncio.timeout(TIMEOUT):
        client = await cluster.client()
        await client.admin.create_topics(["jobs"])
        await release.run("queue_application", "tick", cluster.bootstrap)
        await replace(cluster, CURRENT, cluster.nodes[1])
        states = await read_states(client._cluster, "flyq-schedules-jobs")
        schedules = flyq.Schedule("tick", "jobs", every=1), flyq.Schedule("leap", "jobs", cron="0 0 29 2 *", zone="UTC")
        assert {name: state.rule for name, state in states.items()} == {s.name: s.rule for s in schedules}
        await asyncio.sleep(states["tick"].next_ms / 1000 - time.time())  # a new schedule would start after that tick
        async with (
            client.worker("jobs", group_id="workers", schedules=schedules),
            client.consumer("jobs", auto_offset_reset="earliest") as consumer,
        ):
            while (tick := int(dict((await consumer.getone()).headers)["flyq-tick"])) <= states["tick"].last_ms:
                pass
        assert tick == states["tick"].next_ms


async def test_task_messages_keep_every_field(release: Version) -> None:
    job, event = (await release.run("queue_application", "tasks")).encode().splitlines()
    expected = Job("id", "shop.tasks.mail", [1], {"to": "Ada"}, "other", "mails", 2.5, 3.5)
    assert decode_job(job, []) == expected
    assert Event.decode(event) == Event("FAILED", 4.5, 7, expected, "worker", [8], ("builtins.KeyError", "traceback"))


async def test_an_import_is_finished(release: Version, tmp_path: Path) -> None:
    async with (
        kafka_broker(tmp_path / "source") as source,
        flyq.connect(source.address) as kafka,
        deploy(release, tmp_path / "target", "standalone") as target,
    ):
        [node], state = target.nodes.values(), tmp_path / "state.json"
        command = "flyq", "admin", "import-kafka", source.kafka_address, "-b", node.address, "--state", state, "--yes"
        await kafka.admin.create_topics(["orders"])
        await produce(kafka, "abc")
        await release.run(*command, "-c", "retention.ms=9d")
        await node.kill()
        await start(CURRENT, node)
        await produce(kafka, "de")
        await kafka.admin.reset_group_offsets("billing", {ORDERS: 4})
        report = json.loads(await CURRENT.run(*command, "--finish", "--format", "json"))
        assert report["problems"] == []
        client = await target.client()
        assert await contents(client) == await contents(kafka)
        assert (await client.admin.group_offsets("billing"))[ORDERS].offset == 4
        # Only the state file says that the user chose this setting.
        assert (await client.admin.describe_topics(["orders"]))["orders"].configs["retention.ms"].value == "777600000"


async def test_an_import_is_finished_without_its_source(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "target", "standalone") as target:
        client = await target.client()
        async with kafka_broker(tmp_path / "source") as source, flyq.connect(source.address) as kafka:
            options = "-b", target.bootstrap, "--state", tmp_path / "state.json", "--yes"
            command = "flyq", "admin", "import-kafka", source.kafka_address, *options
            await kafka.admin.create_topics({"orders": {"num_partitions": 3}})
            await produce_keys(kafka, "orders", "kafka-fnv1a")
            await release.run(*command)
            await replace(target, CURRENT, target.nodes[1])
            copied = await contents(kafka)
            await kafka.admin.delete_topics(["orders"])
            await CURRENT.run(*command, "--finish", "--source-lost", "--from-start", "billing")
        assert await contents(client) == copied
        assert [entry.offset for entry in (await client.admin.group_offsets("billing")).values()] == [0, 0, 0]
        assert (await client.admin.describe_topics(["orders"]))["orders"].configs["partitioner"].value == "kafka-fnv1a"
