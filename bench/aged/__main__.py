"""Measure a cluster with a long history against one with a tenth of it: `make bench-aged`.

See "An aged cluster" in bench/README.md. Exits with 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.aged.cluster import AgedCluster, Failed
from bench.aged.coverage import find_mismatches
from bench.aged.report import CHURN_MINUTES, format_report, judge
from bench.aged.run import PHASES, Results, Run
from bench.aged.sizes import MAX_SCALE, sizes_at
from bench.aged.state import copy_state
from bench.soak.__main__ import run_until_signal
from flyq.program.runtime import run_async

_BUILD = Path(__file__).resolve().parents[2] / "build"


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.aged", description=__doc__)
    add = parser.add_argument
    add("--scale", type=float, default=1.0, help="the size of the larger cluster  [1]")
    add("--phases", nargs="+", choices=PHASES, default=PHASES, metavar="PHASE", help=f"of {', '.join(PHASES)}  [all]")
    add("--minutes", type=float, default=CHURN_MINUTES, help="the duration of the churn  [20]")
    add("--state", type=Path, default=_BUILD / "aged", help="keeps the built clusters, and their copies  [build/aged]")
    add("--output", type=Path, default=_BUILD / "aged.json", help="results  [build/aged.json]")
    arguments = parser.parse_args(argv)
    if not 0 < arguments.scale <= MAX_SCALE or not arguments.minutes > 0:
        parser.error(f"--scale must be above 0 and at most {MAX_SCALE:g}, and --minutes above 0")
    return arguments


async def _measure(results: Results, phases: Sequence[str], cache: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="run-", dir=cache) as name:
        copy = Path(name) / "cluster"
        state = await copy_state(cache, results.scale, copy)
        print(f"measuring scale {results.scale:g}", flush=True)
        await Run(AgedCluster(copy), state, results).run(phases)


def main(argv: Sequence[str]) -> int:
    arguments = parse_arguments(argv)
    if mismatches := find_mismatches():
        sys.exit("\n".join(mismatches))
    small, large = (Results(scale, sizes_at(scale)._asdict()) for scale in (arguments.scale / 10, arguments.scale))
    large.churn_minutes = arguments.minutes
    for directory in (arguments.state, arguments.output.parent):
        directory.mkdir(parents=True, exist_ok=True)
    cache = arguments.state.resolve()

    async def measure_both() -> None:
        await _measure(small, [phase for phase in arguments.phases if phase != "churn"], cache)
        await _measure(large, arguments.phases, cache)

    try:
        if not run_async(run_until_signal(measure_both())):
            return 130
    except Failed as failure:
        sys.exit(f"bench.aged: {failure}")
    finally:
        arguments.output.write_bytes(msgspec.json.format(msgspec.json.encode([small, large])))
    print(f"\n{format_report(small, large)}")
    return int(any(verdict.is_met is False for verdict in judge(small, large)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
