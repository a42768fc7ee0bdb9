"""The rows to measure and the targets that compare them."""

from __future__ import annotations

from bench.headline.plan import Row, Setup, Target

JOB_BYTES = 200
PACED_RATE = 100
CONCURRENCY = {"concurrent": 64, "solo": 1, "pool": 4, "django": 4}

CELERY = "`worker.run` against Celery, in jobs per second"
KAFKA = "confluent-kafka's share consumer on FlyQ and on Kafka, in records per second"
LIMITS = "Latency and memory"
POOLS = "`flyq worker --isolate` against Celery's prefork pool with `acks_late`"
SECTIONS = (CELERY, POOLS, KAFKA, LIMITS)

_SETUP = Setup(1, "fsync", 1)
KAFKA_BACKLOG = Row(Setup(partitions=1), "backlog", "kafka", "confluent")
ISOLATE, PREFORK = Row(_SETUP, "pool", "flyq", "isolate"), Row(Setup(partitions=1), "pool", "valkey", "celery")
DJANGO_TASKS, DJANGO_PREFORK = Row(_SETUP, "django", "flyq", "tasks"), PREFORK._replace(action="django")

TARGETS = [
    *(
        Target(
            CELERY,
            f"{client}, concurrency {CONCURRENCY[action]} / {pool}",
            Row(_SETUP, action, "flyq", client),
            Row(Setup(partitions=1), action, "valkey", "celery"),
            bound,
        )
        for action, pool, bound in (("concurrent", "threads", 10), ("solo", "solo with `acks_late`", 2))
        for client in ("async", "sync")
    ),
    Target(POOLS, "jobs per second", ISOLATE, PREFORK, 4),
    Target(POOLS, "memory of all processes", ISOLATE, PREFORK, 1, "memory"),
    Target(POOLS, "Django tasks per second", DJANGO_TASKS, DJANGO_PREFORK, 3),
    Target(KAFKA, "backlog", Row(_SETUP, "backlog", "flyq", "confluent"), KAFKA_BACKLOG, 0.5),
    Target(LIMITS, "median start at 100 jobs/s / limit", Row(Setup(3, "fsync", 3), "paced", "flyq"), 10, 1, "p50"),
    *(
        Target(LIMITS, "idle broker / limit", Row(Setup(nodes, partitions=1), "start", "flyq"), 70, 1, "memory")
        for nodes in (1, 3)
    ),
]
