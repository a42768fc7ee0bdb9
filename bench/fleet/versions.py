"""The published rows of small clients, on two versions in turn: `python -m bench.fleet.versions BASE [HEAD]`.

See "Small clients against another version" in bench/README.md.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path
from statistics import median

from bench import disks
from bench.fleet.brokers import brokers_for
from bench.fleet.clients import FRANZ_GO
from bench.fleet.workloads import measure_workload, write_input
from bench.headline.brokers import temporary_topic
from bench.headline.command import positive
from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.lockstep import comparison_parser, describe, version_options
from bench.options import Options
from bench.process import memory_mib
from bench.published import plan
from bench.published.idle_polling import idle_polling
from bench.source_tree import CannotCompare
from bench.systems.programs import Unavailable
from bench.table import format_number, text_table
from flyq.program.runtime import loop_factory

ROWS = {f"{row.setup}/{row.action}": row for row in plan.ROWS if row.system == "flyq" and row.client == FRANZ_GO}
_UNITS = {"rate": "/s", "p50": "ms", "p99": "ms", "broker_cpu": "us", "memory": "MiB"}
_HEADER = ("row", "metric", "base", "head", "unit", "head / base", "range")


async def measure(row: Row, base: Options, head: Options) -> tuple[list[Sample], list[Sample]]:
    """Start both versions, and return the samples of each. They first have a run that does not count."""
    samples: tuple[list[Sample], list[Sample]] = [], []
    async with AsyncExitStack() as stack:
        turns = []
        for options, own_samples in zip((base, head), samples, strict=True):
            brokers = await stack.enter_async_context(brokers_for(row.setup, options))
            stack.push_async_callback(brokers.kill)  # a controlled shutdown would take longer than a run
            topic = await stack.enter_async_context(temporary_topic(brokers, row.setup))
            await write_input(row, topic, options)
            await measure_workload(row, topic, options)
            turns.append((topic, options, own_samples))
        for _ in range(base.runs):
            for topic, options, own_samples in turns:
                os.sync()
                sample = await measure_workload(row, topic, options)
                sample["memory"] = max(memory_mib(pid, "VmHWM") for pid in topic.brokers.pids)
                own_samples.append(sample)
            turns.reverse()  # so that a drift of the machine's speed favors neither version
    return samples


def table_rows(name: str, base: Sequence[Sample], head: Sequence[Sample]) -> list[tuple[str, ...]]:
    """Return a line for each metric: both medians, and the median and range of the ratios of consecutive runs."""
    lines = []
    for metric, unit in _UNITS.items():
        if metric in base[0]:
            medians = [format_number(median(sample[metric] for sample in samples)) for samples in (base, head)]
            ratios = [new[metric] / old[metric] for old, new in zip(base, head, strict=True)]
            spread = f"{min(ratios):.2f} - {max(ratios):.2f}"
            lines.append((name, metric, *medians, unit, f"{median(ratios):.2f}", spread))
    return lines


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = comparison_parser("bench.fleet.versions", "the rates and response times of small clients", ROWS, runs=6)
    parser.add_argument("--seconds", type=positive(float), default=1, help="duration of a run  [1]")
    return parser.parse_args(argv)


def compare(args: argparse.Namespace, directory: Path) -> None:
    """Print each row's table as soon as it is measured. Raises `CannotCompare` or `Unavailable`."""
    base, head = (
        version_options(version, directory)._replace(runs=args.runs, seconds=args.seconds)
        for version in (args.base, args.head)
    )
    for name in args.rows:
        disks.check_available(ROWS[name].setup.disk)
    print(f"base: {describe(base)}\nhead: {describe(head)}", flush=True)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        for name in args.rows:
            row = ROWS[name]
            with idle_polling() if row.setup.nodes == 1 else nullcontext():
                lines = table_rows(name, *runner.run(measure(row, base, head)))
            print(f"\n{text_table(_HEADER, lines, right_aligned={2, 3, 5})}", flush=True)


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as directory:
            compare(args, Path(directory).resolve())
    except (CannotCompare, Unavailable) as error:
        print(f"bench.fleet.versions: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
