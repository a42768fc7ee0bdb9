"""Faults with a check that what they stopped resumes when they end. They need a cluster without a workload."""

from __future__ import annotations

import asyncio
import time

import flyq
from flyq.model.errors import TopicExists, UnknownTopic
from flyq.model.ids import TopicPartition
from tests.chaos.context import RECOVERY_SECONDS
from tests.chaos.service import repeated

_SESSION_SECONDS = 20
_JUMP_SECONDS = 86_400


async def _create_topic(client, step, configs):
    topic = f"{step.kind}-{step.number}"
    await repeated(lambda: client.admin.create_topics({topic: {"num_partitions": 1, "configs": configs}}), TopicExists)
    return topic


async def outlast_session(context, step):
    """Kill all brokers until a group's session has expired. Its member must not wait for another session."""
    await context.wait_until_healthy()
    async with flyq.connect(context.cluster.bootstrap) as client, asyncio.timeout(2 * RECOVERY_SECONDS):
        topic = await _create_topic(client, step, {})
        await repeated(lambda: client.admin.alter_group(topic, {"session.timeout.ms": _SESSION_SECONDS * 1000}))
        options = {"group_id": topic, "auto_offset_reset": "earliest"}
        async with client.producer() as producer, client.consumer(topic, **options) as consumer:
            await producer.send_and_wait(topic, b"before")
            await consumer.getone()
            await repeated(consumer.commit)
            await asyncio.gather(*(node.kill() for node in context.cluster.brokers.values()))
            while consumer.assignment:
                await consumer.getmany(timeout_ms=100)
            await context.restart_stopped_brokers()
            await producer.send_and_wait(topic, b"after")
            begin = time.monotonic()
            value = (await consumer.getone()).value
            seconds = time.monotonic() - begin
            context.log(text := f"{step}: the group read {value!r} {seconds:.1f} s after the write")
            if value != b"after" or seconds > context.limits.service:
                context.violation(text)
        await repeated(lambda: client.admin.delete_topics([topic]), UnknownTopic)


async def clock_ahead_and_back(context, step):
    """Write while a leader's clock is a day ahead. After the correction, retention must delete every record."""
    await context.wait_until_healthy()
    async with flyq.connect(context.cluster.bootstrap) as client, client.producer() as producer:
        topic = await _create_topic(client, step, {"retention.ms": 1000, "message.timestamp.type": "LogAppendTime"})
        node, tp = await context.cluster.leader(topic, 0), TopicPartition(topic, 0)

        async def writes_with_clock(offset):
            written = await producer.send_and_wait(topic, b"record")
            return abs(written.timestamp / 1000 - time.time() - offset) < _JUMP_SECONDS / 2

        async def is_empty():
            logs = await repeated(lambda: client.admin.describe_logs([topic]))
            return bool(logs) and all(each.log.log_start_offset == each.log.log_end_offset for each in logs)

        node.jump_clock(_JUMP_SECONDS)
        try:
            await context.wait_for_effect(lambda: writes_with_clock(_JUMP_SECONDS), "a record is dated ahead")
        finally:
            node.jump_clock(0)
        await context.wait_for_effect(lambda: writes_with_clock(0), "the clock is corrected")
        await context.cluster.until(is_empty, f"retention has emptied {tp}", RECOVERY_SECONDS)
        await repeated(lambda: client.admin.delete_topics([topic]), UnknownTopic)


FAULTS = {"expired-session": outlast_session, "emptied-after-clock-jump": clock_ahead_and_back}
