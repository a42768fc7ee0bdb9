"""The rows to measure and the targets that compare them."""

from __future__ import annotations

from bench.disks import FLUSH_2_MS
from bench.headline.plan import Row, Setup, Target
from bench.transactions.records import ORDERS

WORKERS = 50
COMMIT_SECONDS = 0.1
"""The interval between the transactions of a worker, and of confluent-kafka's pipeline."""
COPY_ONE_KEY, HANDLE, QUEUE, WAIT = "copy-one-key", "handle", "queue", "wait"
AT_LEAST_ONCE_ACTIONS = ("copy", COPY_ONE_KEY, HANDLE, QUEUE, WAIT)
"""These use no transactions."""
BULK_ACTIONS = ("pipeline", *AT_LEAST_ONCE_ACTIONS)
"""These work through their whole input."""
SILENT_WORKER = "silent-worker"
"""In a queue, the `flyq worker` whose handler sends nothing."""
BATCH_WORKER = "batch-worker"
"""The `flyq worker` whose handler gets lists."""
PLAIN_CLIENTS = ("worker", SILENT_WORKER, BATCH_WORKER, "sync")
"""These call a plain function in threads."""

SINGLE = "One record and its offset per transaction, against confluent-kafka on Kafka"
LOAD = f"{WORKERS} workers that commit every 100 ms"
PIPELINE = "Copying the standard records with `run(exactly_once=...)`"
AT_LEAST_ONCE = "Copying at least once, against confluent-kafka on Kafka"
CPU_TIME = "CPU time of client and broker per order, against confluent-kafka on FlyQ unless stated"
SLOW_FLUSHES = "Orders per second with flushes that are 2 ms slower, against the same without"
PLAIN_RATE = "Records per second of a plain function that sends, against confluent-kafka's loop on FlyQ"
WAITING = "CPU time of client and broker per record for a handler that awaits 1 ms, against 100 plain tasks"
MEMORY = "Memory"
SECTIONS = (SINGLE, LOAD, PIPELINE, AT_LEAST_ONCE, CPU_TIME, SLOW_FLUSHES, PLAIN_RATE, WAITING, MEMORY)

KAFKA_SINGLE = Row(Setup(3, partitions=1), "single", "kafka", "confluent")
KAFKA_PIPELINE = Row(Setup(), "pipeline", "kafka", "confluent")
KAFKA_COPY = Row(Setup(), "copy", "kafka", "confluent")
TRACKED_COPY = Row(Setup(), "copy", "flyq", "tracked")
LOOP_COPY, BATCH_COPY, SYNC_COPY, WORKER_COPY = (
    TRACKED_COPY._replace(client=client) for client in ("loop", "batch", "sync", "worker")
)
KAFKA_ONE_KEY, TRACKED_ONE_KEY = (row._replace(action=COPY_ONE_KEY) for row in (KAFKA_COPY, TRACKED_COPY))
KAFKA_HANDLE, WORKER_HANDLE = (row._replace(action=HANDLE) for row in (KAFKA_COPY, WORKER_COPY))
BATCH_EXACTLY_ONCE = Row(Setup(), "pipeline", "flyq", "batch")
WORKERS_ROW = Row(Setup(3, "fsync"), "workers", "flyq", "native")
LOADED_FAILOVER = WORKERS_ROW._replace(action="failover")
_EXACTLY_ONCE = Row(Setup(), "pipeline", "flyq", "exactly-once")
_ORDERS = Setup(1, "fsync", shape=ORDERS)


def _cpu_time(label: str, action: str, client: str, bound: float, reference: str = "confluent") -> Target:
    row = Row(_ORDERS, action, "flyq", client)
    return Target(CPU_TIME, label, row, row._replace(client=reference), bound, "cpu")


def _slow_flushes(label: str, client: str) -> Target:
    row = Row(_ORDERS, "copy", "flyq", client)
    return Target(SLOW_FLUSHES, label, row._replace(setup=_ORDERS._replace(disk=FLUSH_2_MS)), row, 0.8)


def _plain_rate(label: str, client: str, slowdown: float) -> Target:
    row = Row(Setup(1, "fsync"), "copy", "flyq", client)
    return Target(PLAIN_RATE, label, row, row._replace(client="confluent"), round(1 / slowdown, 3))


def _waiting(label: str, client: str, bound: float) -> Target:
    row = Row(Setup(1, "fsync"), WAIT, "flyq", client)
    return Target(WAITING, label, row, row._replace(client="tasks"), bound, "cpu")


TARGETS = [
    *(
        Target(SINGLE, label, Row(Setup(3, durability, 1), "single", "flyq", client), KAFKA_SINGLE, 1)
        for durability in ("os", "fsync")
        for client, label in (("native", "FlyQ's client"), ("confluent", "confluent-kafka"))
    ),
    Target(LOAD, "transactions / scheduled", WORKERS_ROW, WORKERS / COMMIT_SECONDS, 0.95),
    Target(LOAD, "failover / no workers", LOADED_FAILOVER, LOADED_FAILOVER._replace(client="idle"), 1.25, "seconds"),
    Target(LOAD, "failover / limit", LOADED_FAILOVER, 4, 1, "seconds"),
    Target(PIPELINE, "against at least once", _EXACTLY_ONCE, _EXACTLY_ONCE._replace(client="tracked"), 0.8),
    Target(PIPELINE, "against unconfirmed sends", _EXACTLY_ONCE, _EXACTLY_ONCE._replace(client="unconfirmed"), None),
    Target(PIPELINE, "against confluent-kafka on Kafka", _EXACTLY_ONCE, KAFKA_PIPELINE, 1),
    Target(PIPELINE, "a batch handler against confluent-kafka on Kafka", BATCH_EXACTLY_ONCE, KAFKA_PIPELINE, 1),
    Target(AT_LEAST_ONCE, "`run(producer=...)`", TRACKED_COPY, KAFKA_COPY, 1),
    Target(AT_LEAST_ONCE, "`run(producer=...)`, one key", TRACKED_ONE_KEY, KAFKA_ONE_KEY, None),
    Target(AT_LEAST_ONCE, "a batch handler", BATCH_COPY, KAFKA_COPY, 1.2),
    Target(AT_LEAST_ONCE, "a plain loop", LOOP_COPY, KAFKA_COPY, 1.5),
    Target(AT_LEAST_ONCE, "`flyq.sync`", SYNC_COPY, KAFKA_COPY, None),
    Target(AT_LEAST_ONCE, "`flyq worker`", WORKER_COPY, KAFKA_COPY, None),
    Target(AT_LEAST_ONCE, "`flyq worker`, without sending", WORKER_HANDLE, KAFKA_HANDLE, None),
    _cpu_time("`flyq worker`", HANDLE, "worker", 4),
    _cpu_time("`flyq worker`, sending", "copy", "worker", 3.5),
    _cpu_time("`flyq.sync`, sending", "copy", "sync", 5),
    _cpu_time("asyncio, sending", "copy", "tracked", 1.4),
    _cpu_time("asyncio, sending, one key", COPY_ONE_KEY, "tracked", 1.4),
    _cpu_time("`flyq worker --queue`, sending / not sending", QUEUE, "worker", 5, SILENT_WORKER),
    _slow_flushes("`flyq worker`, sending", "worker"),
    _slow_flushes("asyncio, sending", "tracked"),
    _plain_rate("`flyq worker`", "worker", 2.3),
    _plain_rate("`flyq.sync`", "sync", 2.3),
    _plain_rate("`flyq worker --batch-size 500`", BATCH_WORKER, 1.3),
    _waiting("in a group", "group", 2.2),
    _waiting("in a queue", "queue", 3),
    *(
        Target(MEMORY, "idle broker / limit", Row(Setup(nodes, partitions=1), "start", "flyq"), 70, 1, "memory")
        for nodes in (1, 3)
    ),
]
