"""Nine reports are asked about the same groups, and must agree."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from datetime import timedelta

import pytest

import flyq
from flyq.cli.exporter.metrics import snapshots
from flyq.cli.root import run
from flyq.cli.state.snapshot import ClusterPoller, compile_name_filter
from flyq.telemetry.exposition import render
from tests.support.brokers.pages import page
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EXPECTED = {
    "plain": (2, 1), "deleted": (1, 1), "marker": (0, 0), "aborted": (0, 0), "open": (1, 1), "damaged": (2, None),
    "uncommitted": (3, 1), "scheduled": (1, 1),
}  # fmt: skip
"""Each group's lag in records and hours, in the topic of the same name."""


async def write(producer, topic, *values, **options):
    for value in values:
        await producer.send_and_wait(topic, value, timestamp=int(time.time() - 3_600) * 1000, **options)


async def prepare(client, stack, directory):
    enter = stack.enter_async_context
    await client.admin.create_topics(list(EXPECTED))
    producer, transactional = await enter(client.producer()), await enter(client.producer(transactional_id="id"))
    for topic in ("plain", "deleted", "damaged", "uncommitted"):
        await write(producer, topic, b"first", b"second", b"third")
    await client.admin.delete_records({flyq.TopicPartition("deleted", 0): 2})
    [segment] = directory.glob("**/damaged-0/*.log")
    with segment.open("r+b") as file:
        file.seek(segment.read_bytes().index(b"second"))
        file.write(b"S")
    async with transactional.transaction():
        await write(transactional, "marker", b"v")
    with contextlib.suppress(KeyError):
        async with transactional.transaction():
            await write(transactional, "aborted", b"v")
            raise KeyError
    for name, offset in {"plain": 1, "deleted": 0, "damaged": 1, "marker": 1, "aborted": 0, "open": 0}.items():
        await client.admin.reset_group_offsets(name, {flyq.TopicPartition(name, 0): offset})
    settings = {"auto_offset_reset": "earliest", "enable_auto_commit": False}
    await (await enter(client.consumer("uncommitted", group_id="uncommitted", **settings))).getone()
    await write(producer, "scheduled", b"v", headers=flyq.not_before(timedelta(hours=1)))
    worker = await enter(client.worker("scheduled", group_id="scheduled"))
    stack.callback(asyncio.create_task(worker.run(print, dead_letter_topic=None)).cancel)

    async def is_scheduled():
        return any(lag.jobs.scheduled for lag in (await client.admin.group_lag("scheduled")).values())

    await until(is_scheduled)
    await enter(transactional.transaction())
    await write(transactional, "open", b"v")


def of_rows(rows, key):
    return {row["group"]: (row[key], row["lag_seconds"]) for row in rows}


def of_metrics(text):
    records, seconds = (
        {group: float(value) for group, value in re.findall(rf'{name}{{group="(\w+)".*}} (.+)', text)}
        for name in ("flyq_consumer_group_lag", "flyq_consumer_group_lag_seconds")
    )
    return {group: (records[group], seconds.get(group)) for group in records}


def in_hours(lags):
    return {group: (records, seconds and round(seconds / 3_600)) for group, (records, seconds) in lags.items()}


async def test_every_report_has_the_same_lag(tmp_path, capfd):
    async def command(*words):
        capfd.readouterr()
        await asyncio.to_thread(run, [*words, "--format=json", "-b", broker.address])
        return json.loads(capfd.readouterr().out)["groups"]

    async def get(path):
        return json.loads(await page(broker.address, path))

    async with (
        kafka_broker(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        contextlib.AsyncExitStack() as stack,
    ):
        await prepare(client, stack, tmp_path)
        exported = await ClusterPoller(compile_name_filter(".*", "", ".*", "")).poll(client)
        lags = {name: (await client.admin.group_lag(name))[name, 0] for name in EXPECTED}
        reports = {
            "HTTP group": of_rows([await get(f"/v1/groups/{name}") for name in EXPECTED], "lag"),
            "HTTP list": of_rows((await get("/v1/groups?lag=1"))["groups"], "lag"),
            "HTTP topic": of_rows([(await get(f"/v1/topics/{name}/groups"))["groups"][0] for name in EXPECTED], "lag"),
            "metrics": of_metrics(await page(broker.address, "/metrics")),
            "exporter": of_metrics(render(snapshots(exported, 0))[0].decode()),
            "group_lag": {name: (lag.records, lag.seconds) for name, lag in lags.items()},
            "describe": of_rows(await command("admin", "groups", "describe", *EXPECTED), "lag_records"),
            "top": of_rows(await command("top", "--interval=200ms"), "lag_records"),
        }
        listed = {row["group"]: row["lag_records"] for row in await command("admin", "groups", "list", "--wide")}
    assert listed == {name: records for name, (records, _) in EXPECTED.items()}
    differences = {name: in_hours(lags).items() ^ EXPECTED.items() for name, lags in reports.items()}
    assert {name: found for name, found in differences.items() if found} == {}
