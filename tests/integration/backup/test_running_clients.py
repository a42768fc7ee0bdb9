"""An address is switched under running clients. Every record is counted from its producer to each consumer (M20)."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

import flyq
from tests.support.backup.applications import application, java_application, librdkafka_application
from tests.support.backup.backups import contents
from tests.support.clusters.cluster import ProcessCluster
from tests.support.network.shared_address import SharedAddress
from tests.support.waiting import until

SECONDS = 150


async def stored(cluster):
    return [record.value.decode() for record in (await contents(await cluster.client()))[2]]


async def send(cluster, applications, label, count):
    """Send from every application, and return the values once they are acknowledged."""
    sent = {app: [f"{label}-{index}-{n}" for n in range(count)] for index, app in enumerate(applications)}
    for app, values in sent.items():
        app.send(values)
    await cluster.until(
        lambda: all(app.events["error"] or values[-1] in app.events["acknowledged"] for app, values in sent.items()),
        f"the {label} records are acknowledged",
        SECONDS,
    )
    assert [error for app in applications for error in app.events["error"]] == []
    return [value for values in sent.values() for value in values]


async def assert_read(cluster, applications, values):
    last = (await stored(cluster))[-1]
    outputs = [app.events[role] for app in applications for role in ("assigned", "member")]
    await cluster.until(lambda: all(last in output for output in outputs), "the consumers reach the end", SECONDS)
    assert [set(values) - set(output) for output in outputs] == [set()] * len(outputs)


async def send_from_new_producers(cluster, label):
    """Use the lowest producer numbers, with more records than the running producers have sent or the failover lost."""
    values = []
    for number in range(4):
        async with flyq.connect(cluster.bootstrap) as client, client.producer(linger_ms=0) as producer:
            for sequence in range(8):
                values.append(f"{label}-{number}-{sequence}")
                await producer.send_and_wait("orders", values[-1].encode())
    return values


@contextlib.asynccontextmanager
async def flyq_clients_that_must_fail(address, caplog):
    """The body must replace the cluster."""
    async with flyq.connect(address) as client, client.producer() as producer:
        async with client.consumer("orders") as consumer:
            await consumer.position(flyq.TopicPartition("orders", 0))
            await producer.send_and_wait("orders", b"from-flyq")
            while (await consumer.getone()).value != b"from-flyq":
                pass
            caplog.clear()
            waiting = asyncio.ensure_future(consumer.getone())
            yield
            await until(lambda: "another cluster" in caplog.text)
            assert waiting.cancel(), "the consumer has read from the other cluster"
        with pytest.raises(flyq.FlyqError, match="another cluster"):
            await producer.send_and_wait("orders", b"refused")


@pytest.mark.parametrize(
    ("programs", "brokers", "failovers"),
    [
        pytest.param([librdkafka_application], 1, 1, marks=pytest.mark.slow, id="librdkafka"),
        pytest.param([librdkafka_application, java_application], 3, 2, marks=pytest.mark.heavy, id="java-and-back"),
    ],
)
async def test_each_record_after_a_switch_is_stored_and_read(tmp_path, caplog, programs, brokers, failovers):
    commands, backups = [await asyncio.to_thread(program) for program in programs], tmp_path / "backups"
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        primary = await enter(ProcessCluster(tmp_path / "first", brokers, kafka=True, shim=False))
        await (await primary.client()).admin.create_topics(["orders"])
        kafka = await enter(SharedAddress(primary.kafka_bootstrap))
        native = await enter(SharedAddress(primary.bootstrap))
        applications = [await enter(application(*command, kafka.address, "orders")) for command in commands]
        kept = await send(primary, applications, "kept", 2)
        for turn in range(failovers):
            standby = await enter(ProcessCluster(tmp_path / str(turn), brokers, kafka=True, shim=False))
            await (await primary.client()).admin.create_backup(backups, take_over=True)
            await (await standby.client()).admin.restore_backup(backups, standby=True)
            await assert_read(primary, applications, await send(primary, applications, f"lost{turn}", 2))
            async with flyq_clients_that_must_fail(native.address, caplog):
                await primary.close()
                await (await standby.client()).admin.restore_backup(backups)
                new = await send_from_new_producers(standby, f"new{turn}")
                kafka.switch(standby.kafka_bootstrap)
                native.switch(standby.bootstrap)
            new += await send(standby, applications, f"after{turn}", 6)
            kept += new
            assert sorted(await stored(standby)) == sorted(kept)
            await assert_read(standby, applications, new)
            primary = standby
