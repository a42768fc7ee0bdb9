"""Periodic jobs fire once, whichever workers run."""

import asyncio
import json
from contextlib import aclosing

import pytest

import flyq
from flyq import Schedule
from flyq.client.periodic import scheduler
from flyq.client.periodic.store import StateWriter, read_states
from flyq.testing import FlyqBroker
from tests.chaos.queues.check import check_ticks
from tests.support import commands
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TICK = Schedule("tick", "jobs", "value", every=1, key="k", headers={"h": "v"})
APPLICATION = """
import os, flyq

def schedules():
    return [flyq.Schedule("tick", "jobs", every=1), flyq.Schedule("leap", "jobs", cron="0 0 29 2 *", zone="UTC")]

def handle(record):
    os.write(1, dict(record.headers)["flyq-tick"] + b"\\n")
"""


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for name in ("_REJOIN_SECONDS", "_RETRY_SECONDS", "_FIRST_COMPARE_SECONDS"):
        monkeypatch.setattr(scheduler, name, 0.1)


async def started(client, *schedules, group="g"):
    await (worker := client.worker("jobs", group_id=group, schedules=schedules)).start()
    return worker


async def ticks(client, count, topic="jobs", name="tick"):
    """Wait for a schedule's first jobs, and check that none is lost or repeated."""
    found = []
    async with asyncio.timeout(HANG_SECONDS), client.consumer(topic, auto_offset_reset="earliest") as consumer:
        while len(found) < count:
            record = await consumer.getone()
            if (headers := dict(record.headers))["flyq-schedule"] == name.encode():
                found.append((int(headers["flyq-tick"]), record.timestamp))
    assert check_ticks(found, 1000, 0) == {} and all(tick <= sent for tick, sent in found)


def show(broker):
    process = commands.start("schedules", "--format=json", env=commands.environment(**servers(broker)))
    rows = json.loads(process.communicate(timeout=HANG_SECONDS)[0])["schedules"]
    return process.returncode, {row["name"]: row for row in rows}


def servers(broker):
    return {"FLYQ_BOOTSTRAP_SERVERS": broker.bootstrap_servers}


async def test_a_rolling_deploy(client, caplog):
    async with aclosing(await started(client, TICK, Schedule("old", "jobs", every=1))):
        await ticks(client, 1)
        await started(client, TICK, Schedule("new", "jobs", every=1), group="renamed")
        await until(lambda: "the elected worker has other schedules" in caplog.text)
    await ticks(client, 1, name="new")
    await ticks(client, 3)
    assert (await read_states(client._cluster, "flyq-schedules-jobs"))["old"].removed
    assert await client.admin.group_offsets("flyq-schedules-jobs") == {}


async def test_a_stopping_run_gives_up_its_schedules_until_it_has_ended(client):
    async def handle(record):
        has_begun.set()
        await may_finish.wait()

    has_begun, may_finish = asyncio.Event(), asyncio.Event()
    old = await started(client, TICK)
    run = asyncio.create_task(old.run(handle, dead_letter_topic="dead", shutdown_timeout_ms=LONG_MS))
    await asyncio.wait_for(has_begun.wait(), HANG_SECONDS)
    async with aclosing(await started(client, Schedule("new", "jobs", every=1))):
        run.cancel()
        await ticks(client, 1, name="new")
        assert not run.done() and (await read_states(client._cluster, "flyq-schedules-jobs"))["tick"].removed
    may_finish.set()
    await asyncio.wait([run])
    async with asyncio.timeout(HANG_SECONDS):
        while (await read_states(client._cluster, "flyq-schedules-jobs"))["tick"].removed:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_state_topic_that_is_not_compacted(client, caplog):
    await client.admin.create_topics(["flyq-schedules-jobs"])
    await started(client, TICK)
    assert "flyq admin topics alter flyq-schedules-jobs -c cleanup.policy=compact" in caplog.text


async def test_two_workers_that_both_believe_they_are_elected(client, monkeypatch):
    async def is_elected(self, member, wait_ms):
        await member.getmany(timeout_ms=wait_ms)
        return True

    monkeypatch.setattr(scheduler.Scheduler, "_is_elected", is_elected)
    for _ in range(2):
        await started(client, TICK)
    await ticks(client, 3)
    await until(lambda: client.events.counts["schedule_failed"])


async def test_commits_with_an_unknown_outcome(client, monkeypatch):
    commit, applies = StateWriter.commit, [True, False]

    async def unconfirmed(self, states, fired=None):
        if not (fired and applies):
            return await commit(self, states, fired)
        if applies.pop():
            await commit(self, states, fired)
        raise flyq.errors.OutcomeUnknown("no response")

    monkeypatch.setattr(StateWriter, "commit", unconfirmed)
    await started(client, TICK)
    await ticks(client, 2)


async def test_a_refused_job_delays_only_its_schedule(client, flyq_broker):
    await client.admin.alter_topics({"jobs": {"set": {"max.message.bytes": 10_000}}})
    await started(client, TICK, Schedule("big", "jobs", bytes(20_000), every=1), Schedule("lost", "later", every=1))
    await ticks(client, 2)
    async with asyncio.timeout(HANG_SECONDS):
        rows = {}
        while [row["status"] for row in rows.values()] != ["failing", "ok", "failing"]:
            code, rows = await asyncio.to_thread(show, flyq_broker)
    assert code == 10 and "'later'" in rows["lost"]["problem"] and rows["big"]["last_tick_ms"] is None
    await client.admin.create_topics(["later"])
    await ticks(client, 1, "later", "lost")


async def test_a_restored_cluster_continues(client, tmp_path):
    async with aclosing(await started(client, TICK)):
        await ticks(client, 1)
        await client.admin.create_backup(str(tmp_path / "backup"))
    with FlyqBroker() as broker:
        async with flyq.connect(broker.bootstrap_servers) as restored:
            await restored.admin.restore_backup(str(tmp_path / "backup"))
            count = len(await asyncio.to_thread(broker.read_records, "jobs"))
            await started(restored, TICK)
            await ticks(restored, count + 1)


def test_a_blocking_worker(flyq_broker):
    flyq_broker.create_topic("jobs")
    with (
        flyq.sync.connect(flyq_broker.bootstrap_servers) as client,
        client.worker("jobs", group_id="g", schedules=[TICK]) as worker,
        flyq.sync.timeout(HANG_SECONDS),
    ):
        record = next(iter(worker)).record
    assert (record.key, record.value, record.headers[0]) == (b"k", b"value", ("h", b"v"))


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("options", ["--processes=2", "--isolate --concurrency=1 --max-jobs=1"])
def test_the_commands(flyq_broker, tmp_path, options):
    flyq_broker.create_topic("jobs")
    (tmp_path / "app.py").write_text(APPLICATION)
    arguments = f"worker app:handle -q jobs -g g --drop-failed --schedules app:schedules {options}".split()
    process = commands.start(*arguments, env=commands.environment(**servers(flyq_broker)), cwd=tmp_path)
    try:
        seen = {int(commands.read_line(process.stdout)) for _ in range(2)}
    finally:
        code, _, log = commands.stop(process)
    assert (len(seen), code) == (2, 0), log
    code, rows = show(flyq_broker)
    assert max(seen) <= rows["tick"]["last_tick_ms"] < rows["tick"]["next_tick_ms"]
    assert (code, rows["leap"]["rule"], rows["leap"]["last_tick_ms"]) == (0, "0 0 29 2 * UTC", None)
