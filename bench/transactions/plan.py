"""The rows to measure and the targets that compare them."""

from __future__ import annotations

from bench.headline.plan import Row, Setup, Target

WORKERS = 50
COMMIT_SECONDS = 0.1
"""The interval between the transactions of a worker, and of confluent-kafka's pipeline."""
FEW_KEYS = 100
COPY_FEW_KEYS = f"copy-{FEW_KEYS}-keys"
COPY_ACTIONS = ("copy", COPY_FEW_KEYS)
"""These use no transactions."""
BULK_ACTIONS = ("pipeline", *COPY_ACTIONS)
"""These copy their whole input."""

SINGLE = "One record and its offset per transaction, against confluent-kafka on Kafka"
LOAD = f"{WORKERS} workers that commit every 100 ms"
PIPELINE = "Copying the standard records with `run(exactly_once=...)`"
AT_LEAST_ONCE = "Copying at least once, against confluent-kafka on Kafka"
MEMORY = "Memory"
SECTIONS = (SINGLE, LOAD, PIPELINE, AT_LEAST_ONCE, MEMORY)

KAFKA_SINGLE = Row(Setup(3, partitions=1), "single", "kafka", "confluent")
KAFKA_PIPELINE = Row(Setup(), "pipeline", "kafka", "confluent")
KAFKA_COPY = Row(Setup(), "copy", "kafka", "confluent")
TRACKED_COPY = Row(Setup(), "copy", "flyq", "tracked")
CONFIRM_AT_COMMIT = TRACKED_COPY._replace(client="confirm-commit")
LOOP_COPY = TRACKED_COPY._replace(client="loop")
KAFKA_FEW_KEYS, TRACKED_FEW_KEYS, CONFIRM_AT_COMMIT_FEW_KEYS = (
    row._replace(action=COPY_FEW_KEYS) for row in (KAFKA_COPY, TRACKED_COPY, CONFIRM_AT_COMMIT)
)
BATCH_COPY, BATCH_FEW_KEYS = (row._replace(client="batch") for row in (TRACKED_COPY, TRACKED_FEW_KEYS))
BATCH_EXACTLY_ONCE = Row(Setup(), "pipeline", "flyq", "batch")
WORKERS_ROW = Row(Setup(3, "fsync"), "workers", "flyq", "native")
LOADED_FAILOVER = WORKERS_ROW._replace(action="failover")
_EXACTLY_ONCE = Row(Setup(), "pipeline", "flyq", "exactly-once")

TARGETS = [
    *(
        Target(SINGLE, label, Row(Setup(3, durability, 1), "single", "flyq", client), KAFKA_SINGLE, 1)
        for durability in ("os", "fsync")
        for client, label in (("native", "FlyQ's client"), ("confluent", "confluent-kafka"))
    ),
    Target(LOAD, "transactions / scheduled", WORKERS_ROW, WORKERS / COMMIT_SECONDS, 0.95),
    Target(LOAD, "failover / no workers", LOADED_FAILOVER, LOADED_FAILOVER._replace(client="idle"), 1.25, "seconds"),
    Target(LOAD, "failover / limit", LOADED_FAILOVER, 4, 1, "seconds"),
    Target(PIPELINE, "against at least once", _EXACTLY_ONCE, _EXACTLY_ONCE._replace(client="at-least-once"), 0.8),
    Target(PIPELINE, "against unconfirmed sends", _EXACTLY_ONCE, _EXACTLY_ONCE._replace(client="unconfirmed"), None),
    Target(PIPELINE, "against confluent-kafka on Kafka", _EXACTLY_ONCE, KAFKA_PIPELINE, 1),
    Target(PIPELINE, "a batch handler against confluent-kafka on Kafka", BATCH_EXACTLY_ONCE, KAFKA_PIPELINE, 1),
    Target(AT_LEAST_ONCE, "`run(producer=...)`", TRACKED_COPY, KAFKA_COPY, 1),
    Target(AT_LEAST_ONCE, f"`run(producer=...)`, {FEW_KEYS} keys", TRACKED_FEW_KEYS, KAFKA_FEW_KEYS, None),
    Target(AT_LEAST_ONCE, '`confirm="commit"`', CONFIRM_AT_COMMIT, KAFKA_COPY, 1),
    Target(AT_LEAST_ONCE, f'`confirm="commit"`, {FEW_KEYS} keys', CONFIRM_AT_COMMIT_FEW_KEYS, KAFKA_FEW_KEYS, 1),
    Target(AT_LEAST_ONCE, "a batch handler", BATCH_COPY, KAFKA_COPY, 1.2),
    Target(AT_LEAST_ONCE, f"a batch handler, {FEW_KEYS} keys", BATCH_FEW_KEYS, KAFKA_FEW_KEYS, 1.2),
    Target(AT_LEAST_ONCE, "a plain loop", LOOP_COPY, KAFKA_COPY, 1.5),
    *(
        Target(MEMORY, "idle broker / limit", Row(Setup(nodes, partitions=1), "start", "flyq"), 70, 1, "memory")
        for nodes in (1, 3)
    ),
]
