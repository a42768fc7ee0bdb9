"""Every way to run a handler, each as a process with its own topics."""

import itertools
import json
import subprocess
import sys
from typing import NamedTuple

import flyq
from tests.conformance.handlers import application
from tests.support.clients import plain_runner
from tests.support.commands import environment
from tests.support.timeouts import LONG_MS
from tests.support.waiting import block_until

MODULE = application.__name__
SOURCES = ("group", "queue", "exactly_once")
MODES = {
    "asyncio": ("coroutine", "thread"),
    "sync": ("thread",),
    "command": ("coroutine", "thread", "child", "child_coroutine"),
}
_numbers = itertools.count()


class RunPath(NamedTuple):
    api: str
    source: str
    mode: str
    is_plain: bool = False
    """Whether a group runs without passes."""
    has_batches: bool = False

    def __str__(self):
        return "-".join(self[:3]) + "-plain" * self.is_plain + "-batches" * self.has_batches

    @property
    def is_async(self):
        return self.mode.endswith("coroutine")

    @property
    def is_isolated(self):
        return self.mode.startswith("child")


PATHS = [RunPath(api, source, mode) for api, modes in MODES.items() for mode in modes for source in SOURCES]
PATHS += [RunPath("django", "queue", mode) for mode in ("child", "child_coroutine")]
PLAIN_PATHS = [
    RunPath(api, source, mode, is_plain=True)
    for api, mode in [("asyncio", "coroutine"), ("command", "thread")]
    for source in ("group", "exactly_once")
]
BATCH_PATHS = [path._replace(has_batches=True) for path in PATHS if path.source != "queue"]
PATHS += PLAIN_PATHS
BATCH_SIZE = 4


class Run:
    def __init__(self, broker, directory, path, *options, limit_ms=LONG_MS, partitions=1):
        self.broker, self.directory, self.name = broker, directory, f"t{next(_numbers)}"
        self.client = flyq.sync.connect(broker.bootstrap_servers)
        command = [*self._prepare(path, limit_ms, partitions), *options]
        env = environment(PYTHONDONTWRITEBYTECODE="", FLYQ_BOOTSTRAP_SERVERS=broker.bootstrap_servers)
        env[plain_runner.VARIABLE] = "1" * path.is_plain
        (directory / "calls").touch()
        with open(directory / "log", "ab") as log:
            self.process = subprocess.Popen(command, cwd=directory, env=env, stderr=log)

    def _prepare(self, path, limit_ms, partitions):
        """Create the topics, and return the command."""
        self.broker.create_topic(self.name, partitions)
        limit = {"max.message.bytes": 10_000}
        self.broker.create_topic(f"{self.name}.out", configs=limit | {"validators": "record-size:5000"})
        self.broker.create_topic(f"{self.name}.dlq", configs=limit)
        if path.api == "command":
            return [sys.executable, "-m", "flyq", "worker", *self._options(path, limit_ms)]
        return [
            sys.executable,
            "-m",
            MODULE,
            *path[:3],
            self.name,
            str(limit_ms),
            *[str(BATCH_SIZE)] * path.has_batches,
        ]

    def _options(self, path, limit_ms):
        yield f"{MODULE}:{'coroutine' if path.is_async else 'plain'}{'_batch' * path.has_batches}"
        if path.has_batches:
            yield f"--batch-size={BATCH_SIZE}"
        yield from ("--queue" if path.source == "queue" else "--topic", self.name, f"--group={self.name}")
        yield from (f"--dead-letter-topic={self.name}.dlq", f"--value-codec={MODULE}:decode", "--backoff=10ms")
        yield from (f"--attempts={application.ATTEMPTS}", f"--handler-timeout={limit_ms}ms")
        yield f"--max-outage={application.OUTAGE_TIMEOUT_MS}ms"
        yield f"--outage-on={MODULE}:DatabaseDownError"
        if path.source == "exactly_once":
            yield f"--transactional-id={self.name}"
        if path.is_isolated:
            yield from ("--isolate", "--concurrency=3")

    def close(self):
        self.process.kill()
        self.process.wait()
        self.client.close()

    @property
    def topic(self):
        return self.name

    @property
    def output_topic(self):
        return f"{self.name}.out"

    def value(self, kind):
        return kind.encode()

    def send(self, *kinds, key=None, partition=0):
        with self.client.producer() as producer:
            records = [(key, kind.encode()) for kind in kinds]
            assert producer.send_many(self.name, records, partition=partition).first_error is None

    def until(self, condition, *, may_exit=False):
        def check():
            assert may_exit or self.process.poll() is None, self.log()[-6_000:]

        return block_until(condition, check=check, details=lambda: self.log()[-6_000:])

    def finished(self):
        """The sum of the group's offsets."""
        try:
            return sum(each.offset for each in self.client.admin.group_offsets(self.name).values())
        except flyq.errors.UnknownGroup:
            return 0

    def log(self):
        return (self.directory / "log").read_text()

    def calls(self, kind):
        """The attempt number and the PID of each call."""
        rows = map(str.split, (self.directory / "calls").read_text().splitlines())
        return [(int(attempt), int(pid)) for name, attempt, pid in rows if name == kind]

    def outputs(self):
        return [record.value.decode() for record in self.broker.read_records(self.output_topic)]

    def letters(self):
        """The kind and the error of each dead letter."""
        letters = self.broker.read_records(f"{self.name}.dlq")
        return [(each.value.rstrip(b"\0").decode(), dict(each.headers)["flyq-error"].decode()) for each in letters]


class DjangoRun(Run):
    """`manage.py flyq_worker`, on a Python that has Django 6."""

    def __init__(self, python, *args, **kwargs):
        self._python = python
        super().__init__(*args, **kwargs)

    def _prepare(self, path, limit_ms, partitions):
        self._task = f"{application.__package__}.django_tasks.{'coroutine' if path.is_async else 'plain'}"
        self.broker.create_topic(self.topic, partitions)
        tasks = {"default": {"BACKEND": "flyq.tasks.django.Backend", "OPTIONS": {"PREFIX": self.name, "RESULTS": True}}}
        apps = ["flyq.tasks.django", application.__package__]
        (self.directory / "settings.py").write_text(f"INSTALLED_APPS = {apps}\nTASKS = {tasks}")
        limits = f"--attempts={application.ATTEMPTS}", "--backoff=10ms", f"--handler-timeout={limit_ms}ms"
        return [self._python, "-m", "django", "flyq_worker", "--settings=settings", "--concurrency=1", *limits]

    @property
    def topic(self):
        return f"{self.name}.default"

    @property
    def output_topic(self):
        return f"{self.name}-results"

    def value(self, kind):
        return json.dumps({"id": kind, "task": self._task, "args": [kind]}).encode()

    def send(self, *kinds):
        jobs = [(kind.encode(), self.value(kind)) for kind in kinds]
        with self.client.producer() as producer:
            assert producer.send_many(self.topic, jobs).first_error is None

    def outputs(self):
        events = self.broker.read_records(self.output_topic, value_deserializer=json.loads)
        return [event.value["value"] for event in events if event.value["status"] == "SUCCESSFUL"]

    def letters(self):
        letters = self.broker.read_records(f"{self.name}-dead")
        return [(each.key.decode(), dict(each.headers)["flyq-error"].decode()) for each in letters]
