"""CPU time of ordinary uses, against programs that are written by hand: `python -m bench.uses`."""

from __future__ import annotations

import argparse
import asyncio
import signal
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import flyq
from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.command import positive
from bench.options import Options
from bench.table import format_number, text_table
from bench.uses import commands, dead_letters, frames, http_produce, outbox, schemas, sessions
from bench.uses.row import Programs, Setup, milliseconds
from bench.uses.schema_orders import OverlappingOrder, TaggedOrder, UntaggedOrder

HEADER = ("Row", "ms", "Compared with", "ms", "Ratio", "Target")


class Row(NamedTuple):
    build: Callable[[Setup], Programs]
    compared_with: str
    target: float | None = None


ROWS = {
    "outbox": Row(outbox.backlog, "select, produce and delete", 3.5),
    "describe": Row(commands.describe_topics, "--format json", 1.2),
    "polars": Row(frames.avro_into_polars, "read_avro of one known schema", 1.2),
    "publish": Row(partial(sessions.publish_many, adds_first=False), "events as ORM objects"),
    "publish-after-adding": Row(partial(sessions.publish_many, adds_first=True), "events as ORM objects"),
    "http-produce": Row(http_produce.produce, "send_many"),
    "replay": Row(dead_letters.replay, "sending as many records", 5),
    "send-avro-tagged": Row(partial(schemas.send, TaggedOrder, "avro"), "confluent-kafka's serializer", 1.3),
    "send-avro-untagged": Row(partial(schemas.send, UntaggedOrder, "avro"), "confluent-kafka's serializer", 1.3),
    "send-avro-overlapping": Row(partial(schemas.send, OverlappingOrder, "avro"), "confluent-kafka's serializer", 1.3),
    "send-json-tagged": Row(partial(schemas.send, TaggedOrder, "json"), "dumping and validating", 1.3),
    "send-json-untagged": Row(partial(schemas.send, UntaggedOrder, "json"), "dumping and validating", 1.3),
    "send-json-overlapping": Row(partial(schemas.send, OverlappingOrder, "json"), "dumping and validating", 1.3),
    "consume-avro": Row(partial(schemas.consume, "avro"), "a script", 2),
    "consume-json": Row(partial(schemas.consume, "json"), "a script", 2),
    "produce-avro": Row(partial(schemas.produce, "avro"), "a script", 1.4),
    "produce-json": Row(partial(schemas.produce, "json"), "a script", 1.4),
    "consume-one": Row(schemas.consume_one, "a script with confluent-kafka", 2.5),
}


def measure_row(name: str, options: argparse.Namespace, cluster: FlyqCluster) -> tuple[str, ...]:
    row, broker = ROWS[name], cluster.pids[0]
    with flyq.sync.connect(cluster.address) as client:
        programs = row.build(Setup(client, cluster.address, cluster.kafka_address, cluster.directory, options.scale))
        pair = programs.use, programs.by_hand
        turns = [[milliseconds(programs, each, broker) for each in pair] for _ in range(options.turns)]
    cost, bound = (format_number(median(column)) for column in zip(*turns, strict=True))
    return name, cost, row.compared_with, bound, format_number(median(a / b for a, b in turns)), str(row.target or "")


async def measure(name: str, options: argparse.Namespace, directory: Path) -> tuple[str, ...]:
    """Measure a row on a new broker, so that it does not pay for the topics of another."""
    async with running_cluster(Options(directory, kafka_listener=True)) as cluster:
        return await asyncio.to_thread(measure_row, name, options, cluster)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)}  [all]")
    parser.add_argument("--scale", type=positive(float), default=1.0, help="factor for the size of the inputs  [1]")
    parser.add_argument("--turns", type=positive(int), default=5, help="turns of each row and its comparison  [5]")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]!r}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory:
        table = [asyncio.run(measure(name, options, Path(directory))) for name in options.rows or ROWS]
    print(text_table(HEADER, table, right_aligned={1, 3, 4, 5}))


if __name__ == "__main__":
    main()
