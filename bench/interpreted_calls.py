"""The calls that brokers still interpret for each write and commit: `python -m bench.interpreted_calls [VERSION]`.

See "Calls still interpreted" in bench/README.md.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low

from bench.headline.command import positive
from bench.headline.plan import Row
from bench.lockstep import ROWS, describe, prepared, version_options
from bench.options import Options
from bench.source_tree import ROOT, CannotCompare
from bench.table import text_table

_WARM_UP_WAVES = 40
"""After these, nearly every client has used every partition."""
_TIMEOUT_SECONDS = 60


async def _take_counts(pids: Sequence[int], directory: Path) -> Counter[str]:
    """Return the brokers' calls of each function since the last time."""
    counts: Counter[str] = Counter()
    for pid in pids:
        path = directory / f"{pid}.calls"
        os.kill(pid, signal.SIGUSR1)
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            while not path.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.002)
        counts.update(json.loads(path.read_text()))
        path.unlink()
    return counts


async def measure(row: Row, options: Options, waves: int, warm_up: int = _WARM_UP_WAVES) -> dict[str, float]:
    """Return the calls of each function per request, in the median wave."""
    options = options._replace(program=(str(ROOT / "bench/counting_broker.py"), str(options.directory)))
    async with prepared(row, options) as clients:
        for _ in range(warm_up):
            await clients.run()
        await _take_counts(clients.brokers.pids, options.directory)
        samples = []
        for _ in range(waves):
            await clients.run()
            samples.append(await _take_counts(clients.brokers.pids, options.directory))
    medians = {name: median_low(sample[name] for sample in samples) for name in set().union(*samples)}
    return {name: calls / clients.clients for name, calls in medians.items() if calls}


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    description = "Count the brokers' calls of interpreted functions per request."
    parser = argparse.ArgumentParser(prog="python -m bench.interpreted_calls", description=description)
    rows = [name for name, row in ROWS.items() if row.action.startswith(("produce", "commit"))]
    add = parser.add_argument
    add("version", metavar="VERSION", nargs="?", default=str(ROOT), help="as for bench.lockstep  [the working tree]")
    add("--rows", nargs="+", choices=ROWS, default=rows, metavar="ROW", help=f"[{' '.join(rows)}]")
    add("--waves", type=positive(int), default=9, help="counted waves  [9]")
    add("--functions", action="store_true", help="list the functions that at least one in ten requests calls")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    table = []
    try:
        with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory:
            options = version_options(args.version, Path(directory).resolve())
            print(describe(options), flush=True)
            for name in args.rows:
                calls = asyncio.run(measure(ROWS[name], options, args.waves))
                table.append((name, f"{sum(calls.values()):.1f}"))
                if args.functions:
                    most_first = sorted(calls.items(), key=lambda item: (-item[1], item[0]))
                    table += [(f"  {function}", f"{count:.1f}") for function, count in most_first if count >= 0.1]
    except CannotCompare as error:
        print(f"bench.interpreted_calls: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    print(text_table(("Row", "Calls per request"), table, right_aligned={1}))
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
