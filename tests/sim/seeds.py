"""The command-line runner for many seeds of one simulation. Reports statistics, speed and failing seeds."""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Callable
from typing import Protocol


class RunStats(Protocol):
    """The statistics of a finished run."""

    steps: int
    counts: Counter[str]


def seed_options(description: str, steps: int) -> argparse.ArgumentParser:
    """The options that every simulation has."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--steps", type=int, default=steps, help="steps per run, before the faults end")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    return parser


def run_seeds(options: argparse.Namespace, run: Callable[[int], RunStats]) -> int:
    """Run the seeds, print statistics and return the exit code. `run` raises `AssertionError` for a failing seed."""
    began, steps, failed = time.monotonic(), 0, 0
    counts: Counter[str] = Counter()
    for seed in range(options.first, options.first + options.seeds):
        try:
            world = run(seed)
        except AssertionError as error:
            failed += 1
            if not options.keep_going:
                print(error)
                raise SystemExit(1) from error.__cause__
            print(str(error).partition("\n")[0], flush=True)
            continue
        steps += world.steps
        counts.update(world.counts)
    took = time.monotonic() - began
    print(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    print(
        f"seeds {options.first} to {options.first + options.seeds - 1}: {steps} steps, {failed} violations, "
        f"{took:.0f} s, {steps / took:.0f} steps/s"
    )
    return 1 if failed else 0
