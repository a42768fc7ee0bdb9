"""Runs many ordinary applications against one broker, and makes them hang or die."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time

from confluent_kafka import Consumer, TopicPartition

from flyq.host.ports import free_ports
from tests.compat.versions import CURRENT
from tests.support.applications.outbox import open_outbox, save

KINDS = ("old", "uncommitted", "dropped", "manual", "transactions", "scheduled", "delayed")
"""Those of `tests/compat/monitored_application.py`."""
KAFKA_GROUPS = ("kafka-uncommitted", "kafka-manual", "kafka-dropped")
OLD_POD, NEW_POD = "cache-7d9f8b6c5-x2k4p", "cache-5c6b7f9d84-qwrtz"

_DJANGO_SETTINGS = """
import os

SECRET_KEY = "test"
INSTALLED_APPS = ["flyq.tasks.django"]
OPTIONS = {"RESULTS": True, "SCHEDULES": {"often": {"TASK": "site_tasks.work", "EVERY": "1s"}}}
OPTIONS["PREFIX"] = os.environ["TASKS_PREFIX"]
TASKS = {"default": {"BACKEND": "flyq.tasks.django.Backend", "OPTIONS": OPTIONS}}
"""
_DJANGO_TASKS = """
import os, time
from django.tasks import task

@task
def work():
    while os.path.exists("hang"):
        time.sleep(1)
"""


class Applications:
    """`versions` maps a prefix for names to a FlyQ version. Records in the topic `short` expire within seconds."""

    def __init__(self, broker, client, directory, versions):
        self._broker, self._client, self._directory, self._versions = broker, client, directory, versions
        self._processes, self._relays, self._tasks, self._consumers = [], [], [], []
        self._hang_file, self._killed = directory / "hang", False
        self._outboxes = [open_outbox(f"sqlite:///{directory}/{prefix}.db") for prefix in versions]
        self.relay_ports = free_ports(len(versions))
        self.groups = [f"{prefix}-{kind}" for prefix in versions for kind in KINDS] + list(KAFKA_GROUPS)

    async def start(self, django_python):
        address, short = self._broker.address, {"configs": {"retention.ms": 5_000, "segment.ms": 1_000}}
        await self._client.admin.create_topics(
            {name: {} for name in (*self.groups, "output", "cache")} | {"short": short}
        )
        self._tasks.append(asyncio.create_task(self._produce()))
        for (prefix, version), outbox, port in zip(
            self._versions.items(), self._outboxes, self.relay_ports, strict=True
        ):
            self._spawn(version, version.command("monitored_application", address, prefix, self._hang_file))
            options = "--database-url", outbox.url, "-b", address, "--listen", f"127.0.0.1:{port}"
            self._relays.append(self._spawn(version, version.command("flyq", "outbox", "relay", *options)))
        settings = f"{_DJANGO_SETTINGS}FLYQ_CONNECTION = {{'BOOTSTRAP_SERVERS': '{address}'}}\n"
        (self._directory / "site_settings.py").write_text(settings)
        (self._directory / "site_tasks.py").write_text(_DJANGO_TASKS)
        options = "--settings=site_settings", f"--pythonpath={self._directory}", "--concurrency=1"
        for prefix, version in self._versions.items():
            command = [django_python, "-m", "django", "flyq_worker", *options]
            self._spawn(version, command, TASKS_PREFIX=f"{prefix}-tasks")
        self._consumers = [asyncio.create_task(self._consume_with_kafka(group)) for group in KAFKA_GROUPS]
        async with CURRENT.spawn("flyq", *f"consume short -g look -o start -n 2 -b {address}".split()) as look:
            assert await look.wait() == 0
        async with self._client.consumer("cache", group_id=OLD_POD, auto_offset_reset="latest") as consumer:
            for _ in range(3):
                await consumer.getone()
                await consumer.commit()
        self._consumers.append(asyncio.create_task(self._consume_as_new_pod()))

    def _spawn(self, version, command, **variables):
        env = version.environment(**variables)
        self._processes.append(subprocess.Popen(command, env=env, cwd=self._directory, start_new_session=True))
        return self._processes[-1]

    async def _produce(self):
        async with self._client.producer() as producer:
            while True:
                for topic in (*self.groups, "short", "cache"):
                    if not topic.endswith("scheduled"):
                        age = 3_600 if topic.endswith("old") else 0
                        await producer.send(topic, b"v", timestamp=int((time.time() - age) * 1000))
                for outbox in () if self._hang_file.exists() else self._outboxes:  # a hung relay may hold a lock
                    await asyncio.to_thread(save, outbox, b"v", topic="output")
                await asyncio.sleep(1)

    async def _consume_as_new_pod(self):
        async with self._client.consumer("cache", group_id=NEW_POD, auto_offset_reset="latest") as consumer:
            while not self._killed:
                await (asyncio.sleep(0.2) if self._hang_file.exists() else consumer.getmany(timeout_ms=200))

    async def _consume_with_kafka(self, group):
        settings = {"bootstrap.servers": self._broker.kafka_address, "group.id": group, "log_level": 0}
        consumer = Consumer(settings | {"enable.auto.commit": False, "auto.offset.reset": "earliest"})
        try:
            if group == "kafka-manual":
                consumer.assign([TopicPartition(group, 0)])
            else:
                consumer.subscribe(["short" if group == "kafka-dropped" else group])
            while not self._killed:
                records = [] if self._hang_file.exists() else consumer.consume(1_000, 0)
                await asyncio.sleep(1)
                if records and group != "kafka-uncommitted":
                    await asyncio.to_thread(consumer.commit, asynchronous=False)
                    if records[0].topic() == "short":
                        await asyncio.to_thread(consumer.subscribe, [group])
        finally:
            await asyncio.to_thread(consumer.close)

    def check_running(self):
        for process in self._processes:
            assert process.poll() is None, process.args
        assert [task.result() for task in (*self._tasks, *self._consumers) if task.done()] == []

    def hang(self):
        self._hang_file.touch()
        for relay in self._relays:
            relay.send_signal(signal.SIGSTOP)

    def kill(self):
        self._killed = True
        while self._processes:
            process = self._processes.pop()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    async def aclose(self):
        self.kill()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, *self._consumers, return_exceptions=True)
