"""Compare the speed of the working tree with a commit: `python -m bench.compare_commits BASE`.

The micro-benchmarks alternate between the two versions; see "Two versions" in bench/README.md.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import NoReturn

from bench.compare_micro import BenchmarkResult, compare_micro
from bench.significance import MIN_RUNS
from bench.source_tree import CannotCompare, make_tree
from bench.table import format_number, text_table

HEADER = ("benchmark", "base", "head", "unit", "head / base", "interval", "", "one round")
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.compare_commits",
        description="Run the micro-benchmarks on two versions of FlyQ alternately and report significant differences.",
    )
    add = parser.add_argument
    add("base", metavar="BASE", help="baseline commit")
    add("--head", metavar="COMMIT", help="commit to evaluate  [the working tree]")
    add("--runs", type=int, default=10, help=f"number of runs; significance needs {MIN_RUNS}  [10]")
    add("-k", dest="expression", help="select micro-benchmarks with a pytest -k expression")
    args = parser.parse_args(argv)
    if args.runs < 1:
        parser.error("--runs must be at least 1")
    return args


def table_row(name: str, result: BenchmarkResult) -> tuple[str, ...]:
    comparison = result.comparison
    return (
        name,
        format_number(comparison.base * 1e6),
        format_number(comparison.head * 1e6),
        "us",
        f"{comparison.ratio:.3f}",
        f"{comparison.low:.3f} - {comparison.high:.3f}",
        ("better" if comparison.ratio < 1 else "WORSE") if comparison.is_significant else "",
        result.round_description,
    )


def compare(args: argparse.Namespace) -> int:
    """Print the comparison. Returns the exit status: 1 if no benchmark runs on both versions."""
    with tempfile.TemporaryDirectory(prefix="flyq-commits-", ignore_cleanup_errors=True) as directory:
        root = Path(directory).resolve()
        base, head = make_tree(root / "base", args.base), make_tree(root / "head", args.head)
        results, notes = compare_micro((base, head), args.runs, args.expression)
    rows = [table_row(name, result) for name, result in results.items()]
    print(f"base: {base.name}, head: {head.name}, runs: {args.runs}")
    print(text_table(HEADER, rows, right_aligned={1, 2, 4}) if rows else "no benchmark runs on both versions")
    if args.runs < MIN_RUNS:
        notes.append(f"at least {MIN_RUNS} runs are needed to distinguish a difference from noise")
    for note in notes:
        print(note)
    return 0 if rows else 1


def on_signal(*_: int | FrameType | None) -> NoReturn:
    """Start the cleanup, and ignore further signals so that they cannot interrupt it."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def main(argv: Sequence[str]) -> int:
    for number in _SIGNALS:
        signal.signal(number, on_signal)
    try:
        return compare(parse_arguments(argv))
    except CannotCompare as error:
        print(f"bench.compare_commits: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
