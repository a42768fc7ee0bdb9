"""The tools of the Confluent, Apache, Bitnami and wurstmeister images, by their names without `.sh`."""

from __future__ import annotations

PROVIDED = {
    "kafka-topics": "kafka_tools.topics",
    "kafka-broker-api-versions": "kafka_tools.api_versions",
    "kafka-cluster": "kafka_tools.cluster",
    "cub": "kafka_tools.cub",
    "kafka-storage": "kafka_tools.storage",
    "zookeeper-server-start": "kafka_tools.zookeeper",
}
"""The module of each tool that works. It has a coroutine function `run(arguments)`."""

TRANSLATED = (
    "kafka-acls",
    "kafka-configs",
    "kafka-console-consumer",
    "kafka-console-producer",
    "kafka-consumer-groups",
    "kafka-get-offsets",
    "kafka-groups",
    "kafka-share-groups",
    "kafka-topics",
    "kafka-transactions",
)
"""The tools whose whole command line `flyq.cli.kafka_form` can translate."""

COMMANDS = {
    "cub": "admin cluster health",
    "kafka-broker-api-versions": "admin brokers list",
    "kafka-cluster": "admin brokers",
    "kafka-console-share-consumer": "worker",
    "kafka-consumer-perf-test": "perf consume",
    "kafka-delegation-tokens": "admin tokens",
    "kafka-delete-records": "admin partitions delete-records",
    "kafka-dump-log": "log dump",
    "kafka-e2e-latency": "perf e2e",
    "kafka-features": "admin cluster describe",
    "kafka-jmx": "top",
    "kafka-leader-election": "admin partitions elect-leaders",
    "kafka-log-dirs": "admin partitions describe",
    "kafka-metadata-quorum": "admin raft status",
    "kafka-metadata-shell": "admin export",
    "kafka-mirror-maker": "admin import-kafka",
    "kafka-preferred-replica-election": "admin partitions elect-leaders",
    "kafka-producer-perf-test": "perf produce",
    "kafka-reassign-partitions": "admin partitions reassign",
    "kafka-replica-verification": "doctor",
    "kafka-server-start": "serve --kafka-environment",
    "kafka-share-consumer-perf-test": "perf consume",
    "kafka-storage": "admin cluster init",
    "kafka-streams-application-reset": "admin groups reset-offsets",
    "kafka-streams-groups": "admin groups",
    "kafka-verifiable-consumer": "consume",
    "kafka-verifiable-producer": "produce",
    "kafka-verifiable-share-consumer": "worker",
    "connect-mirror-maker": "admin import-kafka",
    "ub": "admin cluster health",
}
"""The nearest `flyq` command of other tools."""

WITHOUT_EQUIVALENT = (
    "connect-distributed",
    "connect-plugin-path",
    "connect-standalone",
    "dub",
    "kafka-client-metrics",
    "kafka-run-class",
    "kafka-server-stop",
    "trogdor",
    "zookeeper-security-migration",
    "zookeeper-server-stop",
    "zookeeper-shell",
)

TOOLS = sorted({*PROVIDED, *TRANSLATED, *COMMANDS, *WITHOUT_EQUIVALENT})
