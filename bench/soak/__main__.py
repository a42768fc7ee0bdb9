"""Run a cluster at half load, verify every record and check for resource growth: `make soak`.

Three brokers use default settings and peer TLS. A producer with acks=all measures its maximum rate of 1 KiB records,
then writes at half that rate. A standalone consumer and a group of three each read every record. See
docs/benchmarks/soak.md for the pass criteria.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import tempfile
import traceback
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from bench.machine import describe_machine, describe_versions
from bench.soak.page import write_page
from bench.soak.results import LATEST, Results
from bench.soak.run import Plan, Soak, say
from flyq.cli.common.runtime import run_async


def arguments() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--minutes", type=float, default=60.0, help="duration at half load  [60]")
    add("--full-seconds", type=float, default=10.0, help="duration of the initial full-load measurement  [10]")
    add("--interval", type=float, default=5.0, help="seconds between two samples  [5]")
    add(
        "--directory",
        type=Path,
        default=Path(tempfile.gettempdir()),
        help="data directory; needs about 10 GB  [temporary]",
    )
    add("--output", type=Path, default=LATEST, help="results  [bench/results/soak.json]")
    add("--markdown", action="store_true", help="only regenerate docs/benchmarks/soak.md from saved results")
    return parser


async def until_signal(work: Coroutine[Any, Any, None]) -> bool:
    """Run it. Ctrl-C, SIGTERM and the terminal's end cancel it once, and it ends what it has started: False then."""
    task = asyncio.ensure_future(work)
    loop = asyncio.get_running_loop()
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:  # else somebody said `nohup`
        numbers.append(signal.SIGHUP)
    for number in numbers:
        loop.add_signal_handler(number, lambda: task.cancelling() or task.cancel())
    try:
        await task
    except asyncio.CancelledError:
        return False
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
    return True


def main(argv: Sequence[str]) -> int:
    """Returns 0 only when all records are right and what is judged stayed flat."""
    given = arguments().parse_args(argv)
    if given.markdown:
        results = msgspec.json.decode(given.output.read_bytes(), type=Results)
        if not results.judged:
            say(f"bench.soak: {given.output} is of a run that was too short to show")
            return 2
        write_page(results)
        return 0
    if min(given.minutes, given.full_seconds, given.interval) <= 0:
        say("bench.soak: --minutes, --full-seconds and --interval are above 0")
        return 2
    command = " ".join(["python -m bench.soak", *argv])
    results = Results(describe_machine(given.directory), describe_versions(), command, given.minutes)
    plan = Plan(given.directory, given.output, given.minutes, given.full_seconds, given.interval)
    try:
        if not run_async(until_signal(Soak(plan, results).run())):
            say("interrupted")
            print(results.line(), flush=True)
            return 130
    except Exception:  # what it has found until then counts all the same
        traceback.print_exc()
        results.complete = False
        results.write(given.output)
    faults = results.faults()
    for line in (*results.troubles, *faults):
        say(line)
    print(results.line(), flush=True)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
