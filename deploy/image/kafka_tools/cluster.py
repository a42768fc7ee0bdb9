"""`kafka-cluster cluster-id`"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.kafka_import.source.apis import METADATA
from kafka_tools.admin import BROKERS_ONLY, Admin
from kafka_tools.arguments import JavaParser, parse_subcommand
from kafka_tools.output import out
from kafka_tools.settings import load_settings


async def run(arguments: Sequence[str]) -> None:
    parser = JavaParser("kafka-cluster cluster-id")
    parser.add_argument("--bootstrap-server", "-b", metavar="HOST:PORT")
    parser.add_argument("--command-config", "--config", "-c", metavar="FILE")
    options = parse_subcommand(parser, "cluster-id", arguments)
    with Admin(load_settings(options.bootstrap_server, options.command_config)) as admin:
        metadata = await admin.call("listNodes", METADATA, BROKERS_ONLY)
    out(f"Cluster ID: {metadata.cluster_id}")
