"""The lines of the results and sizing pages, and the order in which their rows are measured."""

from __future__ import annotations

from typing import NamedTuple

from bench import disks
from bench.compaction import plan as compaction
from bench.fleet.clients import FRANZ_GO
from bench.fleet.plan import SECURE
from bench.headline.plan import Row, Setup
from bench.published import kafka_tools
from bench.queues.plan import DJANGO_PREFORK, DJANGO_TASKS, ISOLATE, KAFKA_BACKLOG, PREFORK
from bench.transactions import plan as copying


class Line(NamedTuple):
    """A metric of FlyQ and of the system that it is compared with. Lines with a `headline` are also in the README."""

    label: str
    row: Row
    reference: Row | None = None
    metric: str = "rate"
    headline: str = ""

    @property
    def rows(self) -> tuple[Row, ...]:
        return (self.reference, self.row) if self.reference else (self.row,)

    @property
    def compares_clients(self) -> bool:
        return self.reference is not None and self.reference.client != self.row.client


class Section(NamedTuple):
    """One table. `other` names the system of its references."""

    title: str
    other: str
    lines: tuple[Line, ...]


class Group(NamedTuple):
    """Rows that alternate. All durations are in seconds."""

    rows: tuple[Row, ...]
    estimate: float
    """The expected duration of the warm-up and all runs, on two cores."""
    warm_up: float = 0
    """How long Kafka repeats the workload before a run can count."""
    seconds: float = 3
    """The length of a run."""
    idle_polling: bool = True
    """Whether idle cores are kept from halting. With more busy processes than cores, that takes CPU time from them."""


def _python(label: str, action: str, client: str, setup: Setup, headline: str = "") -> Line:
    # With the default linger, small batches slow Kafka down if it flushes or replicates them.
    kafka_client = "linger-confluent" if action == "produce" and setup != _ONE else "confluent"
    return Line(label, Row(setup, action, "flyq", client), Row(setup, action, "kafka", kafka_client), "rate", headline)


def _on_both(label: str, row: Row, metric: str = "rate", headline: str = "") -> Line:
    return Line(label, row, row._replace(system="kafka"), metric, headline)


def _fleet(action: str, setup: Setup) -> Row:
    return Row(setup, action, "flyq", FRANZ_GO)


def _on_disk(label: str, disk: str, action: str) -> Line:
    return Line(label, _fleet(action, Setup(1, "fsync", disk=disk)))


def _response_times(label: str, row: Row) -> tuple[Line, Line]:
    return Line(f"{label}, median", row, None, "p50"), Line(f"{label}, 99th percentile", row, None, "p99")


def _tool(shape: str, action: str) -> Line:
    verb = action.removeprefix("tool-").capitalize()
    records = "1 kB records" if shape == kafka_tools.PLAIN else "compressed JSON"
    return _on_both(f"{verb} {records}", Row(Setup(shape=shape), action, "flyq", kafka_tools.JAVA))


def _with_defaults(label: str, action: str, headline: str = "") -> Line:
    """Compare one broker of each system with its defaults, so that only FlyQ flushes."""
    return Line(label, _fleet(action, _ONE_FSYNC), _fleet(action, _ONE)._replace(system="kafka"), headline=headline)


def _both_flush(label: str, action: str, headline: str = "") -> Line:
    """Compare one broker of each system at equal durability. FlyQ flushes a commit whatever its topic's policy."""
    own = _fleet(action, _ONE if action.startswith("commit") else _ONE_FSYNC)
    return Line(f"{label} with fsync", own, _fleet(action, _ONE_FSYNC)._replace(system="kafka"), headline=headline)


def _by_flush_time(label: str, action: str, on_own_disk: Setup) -> tuple[Line, ...]:
    setups = on_own_disk, *(Setup(1, "fsync", disk=disk) for disk in (disks.FLUSH_2_MS, disks.FLUSH_8_MS))
    return tuple(Line(label, _fleet(action, setup)) for setup in setups)


def _plain(line: Line) -> Line:
    return Line(line.label, line.row._replace(system="plain"), line.reference, line.metric)


def _worker(label: str, action: str, client: str) -> Line:
    celery = Row(Setup(partitions=1), action, "valkey", "celery")
    return Line(label, Row(_QUEUE, action, "flyq", client), celery)


_ONE = Setup(1)
_ONE_FSYNC = Setup(1, "fsync")
_THREE_FSYNC = Setup(3, "fsync")
_THREE_DEFAULT = Setup(3, "default")
_QUEUE = Setup(1, "fsync", 1)
_START = Row(Setup(partitions=1), "start", "flyq")
_LATENCY = _START._replace(action="paced-end-to-end")
_FAILOVER = Row(Setup(3, "fsync", 100), "failover", "flyq")

_FLYQ_CLIENT = (
    _python("Produce, `await send`", "produce", "send", _ONE, "Produce from one process"),
    _python("Produce, synchronous `send`", "produce", "sync-send", _ONE),
    _python("Produce with fsync", "produce", "send", _ONE_FSYNC, "The same, while both flush"),
    _python("Consume, `async for`", "consume", "async-for", _ONE, "Consume in one process"),
    _python("Consume, synchronous `for`", "consume", "sync-for", _ONE),
    _python("Three brokers: produce with fsync", "produce", "send", _THREE_FSYNC),
    _on_both("Delivery time, median", _LATENCY, "p50"),
    _on_both("Delivery time, 99th percentile", _LATENCY, "p99"),
)
_COPIES = (
    Line("At least once, in a plain loop", copying.LOOP_COPY, copying.KAFKA_COPY),
    Line("At least once, with `run`", copying.TRACKED_COPY, copying.KAFKA_COPY),
    Line("At least once, with `run` and one key", copying.TRACKED_ONE_KEY, copying.KAFKA_ONE_KEY),
    Line("With a batch handler", copying.BATCH_COPY, copying.KAFKA_COPY),
    Line("A plain function, with `flyq.sync`", copying.SYNC_COPY, copying.KAFKA_COPY),
    Line(
        "A plain function in `flyq worker`",
        copying.WORKER_COPY,
        copying.KAFKA_COPY,
        headline="Copy skewed keys: a plain function in `flyq worker`, against a loop",
    ),
    Line("The same, without sending", copying.WORKER_HANDLE, copying.KAFKA_HANDLE),
    Line("Exactly once", Row(_ONE, "pipeline", "flyq", "exactly-once"), copying.KAFKA_PIPELINE),
    Line("Exactly once, with a batch handler", copying.BATCH_EXACTLY_ONCE, copying.KAFKA_PIPELINE),
)
_CONFLUENT = (
    _python("Produce", "produce", "confluent", _ONE),
    _python("Consume", "consume", "confluent", _ONE),
    Line("Share consumer on a backlog", Row(_QUEUE, "backlog", "flyq", "confluent"), KAFKA_BACKLOG),
)
_TOOLS = tuple(
    _tool(shape, action)
    for action in (kafka_tools.PRODUCE, kafka_tools.CONSUME)
    for shape in (kafka_tools.PLAIN, kafka_tools.JSON)
)
_PRODUCERS, _COMMITS = "100 producers, one record at a time", "50 groups committing offsets"
MANY_PRODUCERS = _on_both(_PRODUCERS, _fleet("produce-100", _ONE), headline=_PRODUCERS)
_SMALL_CLIENTS = (
    MANY_PRODUCERS,
    _both_flush("100 producers", "produce-100"),
    _on_both(_COMMITS, _fleet("commit-50", _ONE), headline=f"{_COMMITS} (only FlyQ flushes them)"),
    _both_flush(_COMMITS, "commit-50"),
    _on_both("4 readers replaying 10 kB records", _fleet("replay-4", _ONE)),
    _on_both("Delivery time to 20 groups, median", _fleet("follow-20-500", _ONE), "p50"),
)
_ONE_PRODUCER, _ONE_GROUP = "One producer, one record at a time", "One group committing offsets"
_FEW_CLIENTS = (
    _on_both("One producer", _fleet("produce-1", _ONE)),
    _with_defaults("One producer (only FlyQ flushes)", "produce-1", f"{_ONE_PRODUCER} (defaults: only FlyQ flushes)"),
    _both_flush("One producer", "produce-1", f"{_ONE_PRODUCER} (both flush)"),
    _on_both("12 producers", _fleet("produce-12", _ONE)),
    _with_defaults("12 producers (only FlyQ flushes)", "produce-12"),
    _both_flush("12 producers", "produce-12"),
    _on_both(
        f"{_ONE_GROUP} (only FlyQ flushes)",
        _fleet("commit-1", _ONE),
        headline=f"{_ONE_GROUP} (defaults: only FlyQ flushes)",
    ),
    _both_flush(_ONE_GROUP, "commit-1", f"{_ONE_GROUP} (both flush)"),
    _on_both("8 groups committing offsets (only FlyQ flushes)", _fleet("commit-8", _ONE)),
    _both_flush("8 groups committing offsets", "commit-8"),
)
_PINNED = (
    _on_both(_PRODUCERS, _fleet("produce-100", Setup(pinned=True))),
    _on_both("100 producers with fsync", _fleet("produce-100", Setup(1, "fsync", pinned=True))),
    _on_both(_COMMITS, _fleet("commit-50", Setup(pinned=True))),
)
_JOURNALED = (
    _on_disk("XFS: one producer", disks.XFS, "produce-1"),
    _on_disk("XFS: 12 producers", disks.XFS, "produce-12"),
    _on_disk("XFS: one group committing offsets", disks.XFS, "commit-1"),
    _on_disk("XFS: 50 groups committing offsets", disks.XFS, "commit-50"),
    _on_disk("ext4: one producer", disks.EXT4, "produce-1"),
    _on_disk("ext4: one group committing offsets", disks.EXT4, "commit-1"),
)
SIZING = (
    _by_flush_time("One producer", "produce-1", _ONE_FSYNC),
    _by_flush_time("12 producers", "produce-12", _ONE_FSYNC),
    _by_flush_time("100 producers", "produce-100", _ONE_FSYNC),
    # A commit is flushed whatever its topic's policy.
    _by_flush_time("One group committing offsets", "commit-1", _ONE),
    _by_flush_time("8 groups committing offsets", "commit-8", _ONE),
    _by_flush_time("50 groups committing offsets", "commit-50", _ONE),
)
"""The table of the sizing page. Each workload runs on the machine's own disk, and with flushes of 2 and 8 ms."""
_SLOW_DISK = Setup(1, "fsync", disk=disks.FLUSH_2_MS)
_FIXED_RATES = (
    *_response_times("1,000 writes/s", _fleet("produce-12-1000", _ONE_FSYNC)),
    *_response_times("The same with flushes of 2 ms", _fleet("produce-12-1000", _SLOW_DISK)),
    *_response_times("500 commits/s", _fleet("commit-8-500", _ONE_FSYNC)),
    *_response_times("The same with flushes of 2 ms", _fleet("commit-8-500", _SLOW_DISK)),
)
_QUIET_TOPIC = _response_times("A write", _fleet("quiet-1500", Setup(3, "fsync", disk=disks.FLUSH_8_MS)))
_DEFAULTS = (
    _on_both(
        "100 producers, 12 partitions",
        _fleet("produce-100", _THREE_DEFAULT),
        headline="100 producers on three brokers (only FlyQ flushes)",
    ),
    _on_both("100 producers, 120 partitions", _fleet("produce-100", Setup(3, "default", 120))),
)
_COMPACTION = (_on_both("Broker CPU per record", compaction.COMPACT, "broker_cpu"),)
_PLAIN = (
    *map(_plain, _SMALL_CLIENTS[:3]),
    *(_plain(line)._replace(label=f"Three brokers: {line.label}") for line in _DEFAULTS),
)
MANY_PRODUCERS_ON_PLAIN_INSTALL = _plain(MANY_PRODUCERS)
PLAIN_INSTALL = Section("A plain install", "Kafka", _PLAIN)
_QUEUES = (
    _worker("64 jobs at a time, asyncio", "concurrent", "async"),
    _worker("64 jobs at a time, threads", "concurrent", "sync"),
    _worker("One job at a time, asyncio", "solo", "async"),
    _worker("One job at a time, synchronous", "solo", "sync"),
)
_POOLS = (
    Line("Jobs in four child processes", ISOLATE, PREFORK),
    Line("Memory of the worker and its children", ISOLATE, PREFORK, "memory"),
)
_DJANGO = (
    Line("Tasks in four child processes", DJANGO_TASKS, DJANGO_PREFORK),
    Line("Memory of the worker and its children", DJANGO_TASKS, DJANGO_PREFORK, "memory"),
)
_STARTUP, _MEMORY = "Start to the first acknowledged record", "Memory of an idle broker"
_FOOTPRINT = (_on_both(_STARTUP, _START, "seconds", _STARTUP), _on_both(_MEMORY, _START, "memory", _MEMORY))
_CLUSTER = (
    Line("Job start after its write is acknowledged, median", Row(Setup(3, "fsync", 3), "paced", "flyq"), None, "p50"),
    Line("Pause in writes when the leader is killed", _FAILOVER, None, "kill"),
    Line("Pause in writes when the leader hangs", _FAILOVER, None, "pause"),
    Line("Pause in writes when the leader restarts cleanly", _FAILOVER, None, "planned"),
)
_SECURITY = (
    Line(_PRODUCERS, _fleet("produce-100", _THREE_DEFAULT)),
    Line("The same with TLS, logins and ACLs", _fleet("produce-100", _THREE_DEFAULT._replace(shape=SECURE))),
    Line("4 readers replaying 10 kB records", _fleet("replay-4", _THREE_DEFAULT)),
    Line("The same with TLS, logins and ACLs", _fleet("replay-4", _THREE_DEFAULT._replace(shape=SECURE))),
)
SECTIONS = (
    Section("FlyQ's Python client", "Kafka", _FLYQ_CLIENT),
    Section("Copying a topic", "Kafka", _COPIES),
    Section("confluent-kafka on both brokers", "Kafka", _CONFLUENT),
    Section("Kafka's performance tools", "Kafka", _TOOLS),
    Section("A few clients", "Kafka", _FEW_CLIENTS),
    Section("Many small clients", "Kafka", _SMALL_CLIENTS),
    Section("One core each", "Kafka", _PINNED),
    Section("Journaled file systems", "", _JOURNALED),
    Section("Response times at fixed rates", "", _FIXED_RATES),
    Section("A quiet topic beside a busy one", "", _QUIET_TOPIC),
    Section("Three brokers with their defaults", "Kafka", _DEFAULTS),
    PLAIN_INSTALL,
    Section("Compaction", "Kafka", _COMPACTION),
    Section("Work queues", "Celery", _QUEUES),
    Section("Isolated handlers", "Celery", _POOLS),
    Section("Django tasks", "Celery", _DJANGO),
    Section("Startup and memory", "Kafka", _FOOTPRINT),
    Section("A FlyQ cluster", "", _CLUSTER),
    Section("The cost of security", "", _SECURITY),
)
LINES = (
    *(line for section in SECTIONS for line in section.lines),
    *(line for workload in SIZING for line in workload),
)
ROWS = tuple(dict.fromkeys(row for line in LINES for row in line.rows))
NEW_ROWS: tuple[Row, ...] = ()
"""The rows that were added after the published run. The manual leaves out their lines until a run has them."""


def _rows_of(*lines: Line) -> tuple[Row, ...]:
    """Return the rows of some lines. Each reference comes before its row."""
    return tuple(dict.fromkeys(row for line in lines for row in line.rows))


def _rows(prefix: str, action: str) -> tuple[Row, ...]:
    """Return the rows of an action's lines whose setup starts with `prefix`, without a disk or pinned cores."""
    lines = [line for line in LINES if line.row.action == action and str(line.row).startswith(prefix)]
    return _rows_of(*(line for line in lines if not (line.row.setup.disk or line.row.setup.pinned)))


NEW_JVM_WARM_UP = {1: 35, 3: 300}
"""The minimum warm-up of the first workload on new JVMs, by cluster size."""

_HEADLINE_SECONDS = 8
"""The README's timed runs are longer, because a run of three seconds can differ from the next by half."""

STAGES = (
    (
        # Workloads with many requests come first, because they warm up the code that all requests share.
        Group(_rows("1n-os", "produce-100"), 135, warm_up=35, seconds=_HEADLINE_SECONDS),
        Group(_rows("1n-fsync", "produce-100"), 50, warm_up=6),
        Group(_rows("1n", "commit-50"), 150, warm_up=15, seconds=_HEADLINE_SECONDS),
        *(Group(line.rows, 25, warm_up=4, seconds=2) for line in _PINNED),
        Group(_rows("1n", "produce-1"), 145, warm_up=15, seconds=_HEADLINE_SECONDS),
        Group(_rows("1n", "produce-12"), 60, warm_up=8, seconds=2),
        Group(_rows("1n", "commit-1"), 110, warm_up=10, seconds=_HEADLINE_SECONDS),
        Group(_rows("1n", "commit-8"), 50, warm_up=10, seconds=2),
        Group(_rows("1n", "follow-20-500"), 40, warm_up=15, seconds=2),
        Group(_rows("1n", "replay-4"), 40, warm_up=8, seconds=2),
        Group(_rows("1n", "paced-end-to-end"), 40, warm_up=8),
        # Readers compare the rows with and without fsync, so these alternate too.
        Group(_rows("1n", "produce"), 240, warm_up=15, seconds=_HEADLINE_SECONDS),
        Group(_rows("1n", "consume"), 175, warm_up=8, seconds=_HEADLINE_SECONDS),
        Group(_rows("1n", kafka_tools.PRODUCE), 150, warm_up=15),
        Group(_rows("1n", kafka_tools.CONSUME), 110, warm_up=8),
        Group(_rows("1n", "pipeline"), 100, warm_up=20),
        Group(_rows("1n", "copy"), 150, warm_up=8),
        Group(_rows("1n", copying.COPY_ONE_KEY), 50, warm_up=4),
        Group(_rows("1n", copying.HANDLE), 30, warm_up=4),
        Group(_rows("1n", "backlog"), 80, warm_up=35, seconds=2),
        Group(_rows("1n", "compact"), 160, warm_up=10),
        Group(_rows("1n", "produce-12-1000"), 12, seconds=2),
        Group(_rows("1n", "commit-8-500"), 12, seconds=2),
    ),
    tuple(Group((row,), 12, seconds=2) for row in ROWS if row.setup.disk and row.setup.nodes == 1),
    (Group(_rows("1n", "start"), 35),),
    (Group(_rows("1n", "concurrent"), 45, seconds=2), Group(_rows("1n", "solo"), 45, seconds=2)),
    (Group(_rows("1n", "pool"), 70), Group(_rows("1n", "django"), 60, seconds=2)),
    (Group(_rows("3n", "paced"), 20), Group(_rows_of(*_QUIET_TOPIC), 25)),
    (
        # After one minute of small requests, three JVMs on two cores have only half of their final rate.
        Group(_rows("3n-default-12p", "produce-100"), 480, warm_up=300, seconds=_HEADLINE_SECONDS, idle_polling=False),
        Group(_rows("3n-default-120p", "produce-100"), 150, warm_up=60, idle_polling=False),
        Group(_rows("3n", "produce"), 200, warm_up=120, idle_polling=False),
    ),
    (Group(_rows("3n", "replay-4"), 60, seconds=2),),
    (Group(_rows("3n", "failover"), 50),),
)
"""The groups of a stage share their brokers."""
