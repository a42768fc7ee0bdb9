"""Runs imports from one FlyQ broker's Kafka listener into another broker."""

import asyncio
import json
from contextlib import asynccontextmanager, closing

import flyq
from flyq import OffsetAndMetadata
from flyq.client.bulk import concurrency
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.run import ImportRun, Options
from flyq.kafka_import.source import logs
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.security import Security
from flyq.kafka_import.state import StateFile
from tests.support import commands
from tests.support.backup.backups import ORDERS, contents, produce
from tests.support.clock import ManualClock
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import kafka_broker


class Interrupted(Exception):
    pass


class Migration:
    """`old` and `new` are native clients of the source and the destination."""

    def __init__(self, directory, source, old, new, destination):
        self.source, self.old, self.new, self.destination = source, old, new, destination
        self.state, self.clock = directory / "state.json", ManualClock()

    async def run(self, *problems, **options):
        """Run an import, and assert that it has exactly these problems, each given by its start."""
        self.kafka, state = Source(parse_bootstrap(self.source), Security(), TIMEOUT), StateFile(str(self.state))
        job = ImportRun(self.kafka, Destination(self.new), state, Options(**options), self.clock)
        with closing(self.kafka), state.opened(write=True):
            await job.plan()
            await job.execute(lambda done, total: None)
        found = [f"{name}: {error.message}" for name, error in job.report.problems.items()]
        assert len(found) == len(problems), found
        assert all(map(str.startswith, found, problems)), found
        return job

    def arguments(self, *more):
        return "admin", "import-kafka", self.source, "-b", self.destination.address, "--state", str(self.state), *more

    async def command(self, code, *arguments):
        with commands.start(*self.arguments(*arguments)) as process:
            out, err = await asyncio.to_thread(process.communicate)
        assert process.returncode == code, err
        return json.loads(out) if "json" in arguments else (out + err).decode()

    async def closed(self):
        return {topic.name for topic in (await Remote(self.new).metadata()).topics if topic.incomplete}

    async def assert_equal(self):
        sides = []
        for client in self.old, self.new:
            metadata = await Remote(client).metadata()
            names = {topic.topic_id: topic.name for topic in metadata.topics}
            tps = [(topic.name, number) for topic in metadata.topics for number in range(topic.partitions)]
            offsets = {
                (group.group, group.share, names[entry.topic_id], entry.partition, entry.offset, entry.metadata)
                for group in metadata.groups
                for entry in group.offsets
            }
            sides.append(({tp: await contents(client, *tp) for tp in tps}, offsets))
        assert sides[0] == sides[1]


@asynccontextmanager
async def migration(tmp_path, monkeypatch):
    """`orders` has three records, and each takes a fetch of its own."""
    monkeypatch.setattr(logs, "FETCH_BYTES", 1)
    async with (
        kafka_broker(tmp_path / "old") as source,
        kafka_broker(tmp_path / "new") as destination,
        flyq.connect(source.address) as old,
        flyq.connect(destination.address) as new,
    ):
        await old.admin.create_topics({"orders": {"num_partitions": 1}})
        await produce(old, "abc")
        await old.admin.reset_group_offsets("billing", {ORDERS: OffsetAndMetadata(2, "note")})
        yield Migration(tmp_path, source.kafka_address, old, new, destination)


def after(monkeypatch, step, *events):
    """Await one event after each of the next calls of a method of `Destination`.

    Topics and groups are handled one at a time. Otherwise, an interruption would abandon another call's request, and
    the broker could execute it during the next run.
    """
    monkeypatch.setattr(concurrency, "CONCURRENCY", 1)
    method, remaining = getattr(Destination, step), list(events)

    async def hooked(*arguments):
        await method(*arguments)
        if remaining:
            await remaining.pop(0)()

    monkeypatch.setattr(Destination, step, hooked)


async def produce_keys(client, topic, partitioner):
    async with client.producer(partitioner=partitioner, linger_ms=1000) as producer:
        for number in range(40):
            await producer.send(topic, b"", key=b"%d" % number)
