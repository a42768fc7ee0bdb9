"""Compare the speed of the working tree with a commit: `python -m bench.compare_commits BASE`.

The same benchmarks alternate between the two versions; see "Two versions" in docs/benchmarks/method.md.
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

from bench.__main__ import stages
from bench.micro_turns import compare_micro
from bench.rows import BadResults, Row, parse_document
from bench.sides import CannotCompare, Side, make_side
from bench.table import number, text_table
from bench.turns import FEWEST, Turn, Verdict, judge

HEAD = ("benchmark", "base", "head", "unit", "head / base", "interval", "", "one round")
NUMBERS = {1, 2, 4}
MORE_IS_BETTER = ("records/s", "MB/s")
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def arguments() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.compare_commits",
        description="Benchmark two versions of FlyQ alternately and report significant differences.",
        epilog="Runs all microbenchmarks by default, and none if --workloads is given without -k.",
    )
    add = parser.add_argument
    add("base", metavar="BASE", help="baseline commit")
    add("--head", metavar="COMMIT", help="commit to evaluate  [the working tree]")
    add("--runs", type=_positive, default=10, help=f"number of runs; significance needs {FEWEST}  [10]")
    add("-k", dest="words", metavar="WORDS", help="select microbenchmarks with a pytest -k expression")
    add(
        "--workloads",
        nargs="+",
        default=[],
        metavar="WORKLOAD",
        help="workload names or prefixes from `python -m bench`",
    )
    return parser


def _positive(text: str) -> int:
    if (value := int(text)) < 1:
        raise argparse.ArgumentTypeError(f"must be 1 or more, not {text}")
    return value


def run_workload(side: Side, workload: str) -> list[Row]:
    """One run, on a broker of its own. Raises `CannotCompare`."""
    target = side.directory / "rows.json"
    command = ("-m", "bench", workload, "--system", "flyq", "--quiet", "--output", str(target))
    command += ("--runs", "1", "--seconds", "0.3")  # many short runs say more than few long ones
    with side.running(*command) as process:
        if process.wait():
            said = side.printed().splitlines() or ["it does not say why"]
            raise CannotCompare(f"{workload} is left out, {side.name} cannot run it: {said[-1]}")
    # MB/s say the same as records/s
    return [row for row in parse_document(target.read_bytes()).rows if row.metric != "MB/s"]


def compare_workload(sides: tuple[Side, Side], turns: int, workload: str) -> list[tuple[str, ...]]:
    """Lines of the table. Raises `CannotCompare`."""
    found: list[list[Turn]] = []
    rows: list[Row] = []
    for turn in range(turns):
        progress(f"{workload}, turn {turn + 1}/{turns}")
        first, second = sides if turn % 2 == 0 else sides[::-1]
        rows, others = run_workload(first, workload), run_workload(second, workload)
        if [row.key for row in rows] != [row.key for row in others]:
            raise CannotCompare(f"{workload} is left out: the two versions report different measurements")
        base, head = (rows, others) if turn % 2 == 0 else (others, rows)
        found.append([Turn(a.median, b.median, b.median / a.median) for a, b in zip(base, head, strict=True)])
    return [
        line(f"{row.workload}: {row.client} {row.durability} {row.metric}".replace(" - ", " "), judge(each), row.unit)
        for row, each in zip(rows, zip(*found, strict=True), strict=True)
    ]


def line(name: str, verdict: Verdict, unit: str, scale: float = 1.0, what: str = "") -> tuple[str, ...]:
    """A line under `HEAD`."""
    better = (verdict.ratio > 1) == (unit in MORE_IS_BETTER)
    return (
        name,
        number(verdict.base * scale),
        number(verdict.head * scale),
        unit,
        f"{verdict.ratio:.3f}",
        f"{verdict.low:.3f} - {verdict.high:.3f}",
        ("better" if better else "WORSE") if verdict.differs else "",
        what,
    )


def progress(text: str) -> None:
    """For who waits."""
    print(text, file=sys.stderr, flush=True)


def compare(given: argparse.Namespace) -> int:
    """Returns the exit status: 1 when there was nothing to compare."""
    lines: list[tuple[str, ...]] = []
    left_out: list[str] = []
    workloads = [stage.workload for stage in stages(given.workloads, (1,), "off")] if given.workloads else []
    with tempfile.TemporaryDirectory(prefix="flyq-commits-", ignore_cleanup_errors=True) as directory:
        root = Path(directory).resolve()
        sides = make_side(root / "base", given.base), make_side(root / "head", given.head)
        if given.words or not workloads:
            found, left_out = compare_micro(sides, given.runs, given.words, progress)
            lines = [line(name, each.verdict, "us", 1e6, each.round) for name, each in found.items()]
        for workload in workloads:
            try:
                lines += compare_workload(sides, given.runs, workload)
            except CannotCompare as error:
                left_out.append(str(error))
    print(f"base: {sides[0].name}, head: {sides[1].name}, turns: {given.runs}")
    for side in sides:
        if side.note:
            print(side.note)
    print(text_table(HEAD, lines, NUMBERS) if lines else "there is nothing to compare")
    if given.runs < FEWEST:
        left_out.append(f"fewer than {FEWEST} turns tell no difference from noise")
    for words in left_out:
        print(words)
    return 0 if lines else 1


def interrupted(*_: int | FrameType | None) -> NoReturn:
    """The first signal ends everything in order; others must not disturb that."""
    for one in _SIGNALS:
        signal.signal(one, signal.SIG_IGN)
    raise KeyboardInterrupt


def main(argv: Sequence[str]) -> int:
    """Returns the exit status."""
    for one in _SIGNALS:
        signal.signal(one, interrupted)
    try:
        return compare(arguments().parse_args(argv))
    except (CannotCompare, BadResults) as error:
        print(f"bench.compare_commits: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
