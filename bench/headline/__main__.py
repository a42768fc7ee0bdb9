"""`python -m bench.headline`: measure the selected rows and print their tables."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing

from bench.headline.command import Suite, exit_with
from bench.headline.meter import Sample
from bench.headline.plan import KAFKA_CLIENTS, Row, make_targets, schedule
from bench.headline.report import details, target_tables
from bench.headline.runner import Runner
from bench.options import Options

_WEIGHTS = {1: 1.0, 3: 1.5}
"""The relative time that a row needs, by cluster size."""


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    """Run one cluster size after the other, skipping repetitions that exceed its share of the time."""
    for nodes in sorted({row.setup.nodes for row in rows}):
        cluster_rows = [row for row in rows if row.setup.nodes == nodes]
        remaining_weight = sum(_WEIGHTS[row.setup.nodes] for row in rows if row.setup.nodes >= nodes)
        share = len(cluster_rows) * _WEIGHTS[nodes] / remaining_weight
        end = time.monotonic() + (deadline - time.monotonic()) * share
        kafka_listener = any(
            row.system != "kafka" and (row.client in KAFKA_CLIENTS or row.action == "cross") for row in cluster_rows
        )
        durations: dict[Row, float] = {}
        async with aclosing(Runner(options._replace(nodes=nodes, kafka_listener=kafka_listener), report)) as runner:
            for group in schedule(cluster_rows, options.runs):
                begin, setup_before = time.monotonic(), runner.setup_seconds
                sources = [row.source for row in group]
                expected_seconds = sum(durations[row] for row in {*group, *sources} & durations.keys())
                if group[0] in durations and begin + expected_seconds > end:
                    continue
                try:
                    async with asyncio.timeout(None if deadline == math.inf else deadline - begin):
                        await runner.run(group)
                except TimeoutError:
                    print("bench: the time limit was reached; see --minutes", file=sys.stderr)
                    return
                elapsed = time.monotonic() - begin - (runner.setup_seconds - setup_before)
                durations |= dict.fromkeys(group, elapsed / len(group))


SUITE = Suite(
    "headline",
    "Compare FlyQ with Kafka on keyed records with headers.",
    make_targets,
    measure,
    tables=lambda results, targets: f"{details(results)}\n\n{target_tables(results, targets)}",
    seconds=5,
)

if __name__ == "__main__":
    exit_with("bench.headline", [SUITE])
