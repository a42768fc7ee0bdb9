"""Queues in `flyq admin groups`, `top`, `doctor`, the exporter, REST and the metrics."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest

from flyq import Retry, TopicPartition, connect, not_before, sync
from flyq.cli.exporter.metrics import snapshots
from flyq.cli.state.snapshot import ClusterPoller, compile_name_filter
from flyq.model.messages.history import JobCounts
from flyq.telemetry.exposition import render
from tests.support.brokers.pages import page
from tests.support.commands import START_SECONDS

pytestmark = pytest.mark.slow


@asynccontextmanager
async def queue(address, topic, values, expected, concurrency):
    """Run old jobs that succeed, `fail` or `hang`, until the queue has the expected counts."""

    async def handle(record):
        if record.value == b"fail":
            raise OSError
        if record.value == b"hang":
            await asyncio.Event().wait()

    async with connect(address) as client:
        async with client.producer() as producer:
            for value in values:
                await producer.send(topic, value, partition=0, timestamp=int(time.time() - 3600) * 1000)
        async with client.worker(topic, group_id=topic) as worker:
            options = {"retry": Retry(backoff="1h"), "dead_letter_topic": None, "shutdown_timeout_ms": 0}
            run = asyncio.create_task(worker.run(handle, concurrency=concurrency, **options))
            async with asyncio.timeout(START_SECONDS):
                while (
                    getattr((await client.admin.group_lag(topic)).get(TopicPartition(topic, 0)), "jobs", 0) != expected
                ):
                    assert not run.done()
                    await asyncio.sleep(0.05)
            yield client
        await run


async def test_every_report_has_the_same_counts(flyq, address, topic):
    run = partial(asyncio.to_thread, flyq)
    jobs = {"waiting": 0, "running": 1, "retrying": 2, "dead": 0, "at_limit": False, "not_due": 2, "scheduled": 0}
    async with queue(address, topic, [b"hang", b"fail", b"fail", *[b"ok"] * 7], JobCounts(**jobs), 8) as client:
        series = f'flyq_queue_jobs{{group="{topic}",partition="0",state="retrying",topic="{topic}"}} 2.0'
        metrics = await page(address, "/metrics", series)
        assert f'flyq_queue_outcomes_total{{group="{topic}",outcome="accepted"}} 7.0' in metrics
        assert f'flyq_queue_wait_seconds{{group="{topic}",partition="0",topic="{topic}"}} 0.0' in metrics
        assert f'flyq_queue_due_jobs{{group="{topic}",partition="0",topic="{topic}"}} 1.0' in metrics
        exported = await ClusterPoller(compile_name_filter(topic, "", topic, "")).poll(client)
        assert series in render(snapshots(exported, 0))[0].decode()
        documents = [
            (await run("admin", "groups", "describe", topic, "--format=json")).out,
            (await run("top", topic, "--interval=200ms", "--format=json")).out,
            await page(address, "/v1/groups?lag=1"),
            await page(address, f"/v1/topics/{topic}/groups"),
        ]
        rows = [next(row for row in json.loads(text)["groups"] if row["group"] == topic) for text in documents]
        for row in (*rows, json.loads(await page(address, f"/v1/groups/{topic}"))):
            assert (row["jobs"], row.get("lag", row.get("lag_records"))) == (jobs, 3)
            assert row["lag_seconds"] >= 3600
            assert not row.get("late")
        for command in (("admin", "groups", "describe", topic), ("top", topic, "--interval=200ms")):
            assert b"WAITING  RUNNING  RETRYING" in (await run(*command)).out
        assert b"queue" in (await run("admin", "groups", "list", topic)).out
        findings = json.loads((await run("doctor", "--format=json")).out)["findings"]
        assert not [found for found in findings if found["code"] == "consumer-lag" and topic in str(found)]

    groups = partial(run, "admin", "groups")
    assert "an import repeats them" in (await groups("export-offsets", topic)).err
    assert (
        "1 records to skip, 7 to read again" in (await groups("reset-offsets", topic, "--shift-by=1", "--dry-run")).err
    )
    assert "3 records to skip, 0 to read again" in (await groups("reset-offsets", topic, "--to-latest", "-y")).err
    await groups("reset-offsets", topic, "--to-offset=4", "-y")
    assert json.loads(await page(address, f"/v1/groups/{topic}"))["jobs"] == dict.fromkeys(jobs, 0) | {"waiting": 6}
    deleted = await groups("delete", topic, "-y")
    assert deleted.code == 0
    assert "repeat its finished jobs" in deleted.err


async def test_running_and_retrying_jobs_are_listed(flyq, address, topic):
    jobs = partial(asyncio.to_thread, flyq, "admin", "groups", "jobs")
    async with queue(address, topic, [b"fail", b"ok", b"hang", b"fail"], JobCounts(0, 1, 2, not_due=2), 8):
        [worker] = json.loads(await page(address, f"/v1/groups/{topic}"))["members"]
        for text in ((await jobs(topic, "--format=json")).out, await page(address, f"/v1/groups/{topic}/jobs")):
            rows = json.loads(text)["jobs"]
            assert [(row["offset"], row["state"]) for row in rows] == [(2, "running"), (0, "retrying"), (3, "retrying")]
            assert [bool(row["retry_in_ms"]) for row in rows] == [False, True, True]
            for row in rows:
                assert (row["attempt"], row["member"], row["host"]) == (1, worker["member"], worker["host"])
                assert 0 < row["age_ms"] < 3_600_000, "the record itself is older"
        some = json.loads(await page(address, f"/v1/groups/{topic}/jobs?limit=1&state=retrying"))
        assert ([row["offset"] for row in some["jobs"]], some["total"], some["errors"]) == ([0], 2, [])
        table = await jobs(topic, "--limit=2")
        assert (table.code, table.out.decode().count(worker["member"])) == (0, 2)
        assert "showing 2 of 3 jobs" in table.err
    assert "no-such-queue" in (await jobs("no-such-queue")).err


async def test_scheduled_jobs_are_shown_apart_and_json_keeps_its_values(flyq, address, topic, monkeypatch):
    async def table(*command):
        return [line.split() for line in (await asyncio.to_thread(flyq, *command)).out.decode().splitlines()]

    async def document(*command):
        return json.loads((await asyncio.to_thread(flyq, *command, "--format=json")).out)

    async with connect(address) as client, client.producer() as producer:
        send = partial(producer.send, topic, partition=0, timestamp=int(time.time() - 86_400) * 1000)
        await send(b"", key=b"k", headers={"flyq-name": "later\x1b", **not_before(7_200)})
        await send(b"", key=b"sooner", headers=not_before(3_600))
    monkeypatch.setattr("flyq.cli.admin.groups.jobs._LEADER_TIMEOUT_SECONDS", START_SECONDS)
    jobs, describe = ("admin", "groups", "jobs", topic), ("admin", "groups", "describe", topic)
    async with queue(address, topic, [b"fail"], JobCounts(retrying=3, not_due=3, scheduled=2), 8):
        assert [(row[0], row[4]) for row in (await table(*jobs))[1:]] == [
            ("-", "retrying"),
            ("sooner", "scheduled"),
            (r"later\x1b", "scheduled"),
        ]
        for option, offsets in (("--limit=1", ["2"]), ("--state=retrying", ["2"]), ("--state=scheduled", ["1", "0"])):
            assert [row[row.index(topic) + 2] for row in (await table(*jobs, option))[1:]] == offsets
        path = f"/v1/groups/{topic}/jobs?state=retrying"
        named = json.loads(await page(address, f"{path}&names=1", "sooner"))  # a slow read leaves out names
        for found in (await document(*jobs, "--state=retrying"), named):
            assert sorted(
                (it["offset"], it["state"], it["scheduled"], it["name"], it["key"]) for it in found["jobs"]
            ) == [
                (0, "retrying", True, r"later\x1b", "k"),
                (1, "retrying", True, None, "sooner"),
                (2, "retrying", False, None, None),
            ]
        assert json.loads(await page(address, f"{path}&scheduled=0"))["total"] == 1

        labels = f'{{group="{topic}",partition="0",topic="{topic}"}}'
        await page(address, "/metrics", f"flyq_queue_scheduled_jobs{labels} 2.0")
        await page(address, "/metrics", f'state="retrying",topic="{topic}"}} 3.0')
        lists = [await document(*describe), await document("top", topic, "--interval=200ms")]
        lists += [json.loads(await page(address, at)) for at in ("/v1/groups?lag=1", f"/v1/topics/{topic}/groups")]
        for row in (next(row for row in found["groups"] if row["group"] == topic) for found in lists):
            assert (row["jobs"]["retrying"], row["jobs"]["scheduled"]) == (3, 2)
            assert 3_600 <= row["unscheduled_lag_seconds"] < 7_200 < 86_400 <= row["lag_seconds"]
        titles, cells, *_ = await table(*describe)
        assert (titles[7:], cells[7:11]) == (["RETRYING", "SCHEDULED", "OLDEST"], ["1", "2", "1", "h"])


async def test_a_queue_at_its_limit_is_a_warning(flyq, address, topic):
    run = partial(asyncio.to_thread, flyq)
    await run("admin", "groups", "alter", topic, "-c", "share.partition.max.record.locks=3")
    async with queue(address, topic, [b"hang"] * 8, JobCounts(5, 3, at_limit=True), 64):
        assert "is new, and is catching up" in await page(address, "/v1/cluster/health?lag=1", "queue-limit")
        await page(address, "/metrics", f'flyq_queue_at_limit{{group="{topic}",partition="0",topic="{topic}"}} 1.0')
        findings = json.loads((await run("doctor", "--format=json")).out)["findings"]
        [found] = [found for found in findings if topic in found["what"]]
        assert (found["code"], found["severity"]) == ("queue-limit", "warning")
        assert "also: is new, and is catching up" in found["seen"]
        for command in (("cluster", "health"), ("groups", "describe", topic)):
            result = await run("admin", *command)
            assert result.code == 0
            assert "delivers no new ones" in result.err


def test_settings_are_changed_and_shown(flyq, address, topic):
    groups, key = partial(flyq, "admin", "groups"), "share.record.lock.duration.ms"
    assert groups("alter", topic).code == 2
    assert groups("alter", topic, "--remove", key).code == groups("alter", "-r", "no-such.*", "--remove", key).code == 4
    assert b"would be created" in groups("alter", topic, "-c", f"{key}=2m", "--dry-run").out
    assert key in groups("alter", topic, "-c", f"{key}=1ms", "--dry-run").err
    assert b"created" in groups("alter", topic, "-c", f"{key}=2m").out
    for mistake in (("-c", f"{key}=1ms"), ("-c", "share.record.lock.duration=1m"), ("--remove", key[:-3])):
        result = groups("alter", topic, *mistake)
        assert result.code and key in result.err
    with sync.connect(address) as client, client.worker(topic, group_id=topic):
        assert f"{key}  120000".encode() in groups("describe", topic).out
        assert b"changed" in groups("alter", topic, "--remove", key).out
        assert key.encode() not in groups("describe", topic).out


async def test_cancel_reports_each_job(flyq, address, topic):
    cancel = partial(asyncio.to_thread, flyq, "admin", "groups", "cancel", topic, topic)
    counts = JobCounts(waiting=0, running=1, retrying=1, dead=0, at_limit=False, not_due=1, scheduled=0)
    async with queue(address, topic, [b"hang", b"fail"], counts, 2) as client:
        result = await cancel("0:0", "0:1", "--reason=duplicate")
        assert (result.code, result.out) == (3, f"{topic} 0:1: cancelled after 1 attempt\n".encode())
        assert "0:0: job 0 has already started" in result.err
        assert [job.offset for job in (await client.admin.queue_jobs(topic)).jobs] == [0]
        assert json.loads((await cancel("0:1", "--format=json")).out)["jobs"][0]["attempts"] == 1
        assert "PARTITION:OFFSET, such as" in (await cancel("1")).err
