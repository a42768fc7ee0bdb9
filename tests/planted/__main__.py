"""Apply each planted bug to a copy of the source, and check that a simulation finds it in time:

    python -m tests.planted --minutes 10 [--first SEED] [--only WORDS] [--write]

The first seed comes from the clock. The exit code is 1 if a bug is not found, or if its seed also fails without it.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from tests.planted.hunt import Found, NotFound, hunt
from tests.planted.patches import ROOT, Breakage, PatchOutdated, breakages
from tools.write_docs import replaced

DOCUMENT = ROOT / "docs" / "internals" / "fault-testing.md"


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that the simulations find each planted bug")
    parser.add_argument("--minutes", type=float, default=10, help="time limit per bug")
    parser.add_argument("--first", type=int, default=int(time.time()) * 1000, help="the first seed")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", default="", help="only bugs whose name contains this text")
    selection.add_argument(
        "--write", action="store_true", help="only update the table in docs/internals/fault-testing.md"
    )
    options = parser.parse_args()
    if options.write:
        DOCUMENT.write_text(replaced(DOCUMENT.read_text(), "planted bugs", table(breakages())))
        return 0
    chosen = [breakage for breakage in breakages() if options.only in breakage.name]
    print(f"{len(chosen)} planted bugs, starting at seed {options.first}", flush=True)
    found: dict[str, Found] = {}
    with tempfile.TemporaryDirectory(prefix="flyq-planted-") as directory:
        for breakage in chosen:
            try:
                detection = hunt(breakage, Path(directory, breakage.name), options.first, options.minutes * 60)
            except (NotFound, PatchOutdated) as error:
                print(f"{breakage.name}: NOT FOUND: {error}", flush=True)
                continue
            found[breakage.name] = detection
            summary = (
                f"{breakage.simulation}, seed {detection.seed}, {detection.seconds:.0f} s: {detection.violation[:150]}"
            )
            print(f"{breakage.name}: {summary}", flush=True)
    missed = [breakage.name for breakage in chosen if breakage.name not in found]
    slowest = max((detection.seconds for detection in found.values()), default=0.0)
    print(
        f"planted: {len(found)} of {len(chosen)} found, the slowest in {slowest:.0f} s; "
        f"missed: {', '.join(missed) or 'none'}"
    )
    return 1 if missed or not chosen else 0


def table(bugs: Iterable[Breakage]) -> str:
    """Return a Markdown table of the bugs and the simulations that find them."""
    rows = [f"| `{bug.name}`: {bug.description} | {bug.simulation} |" for bug in bugs]
    return "\n".join(["| Bug | Found by |", "|---|---|", *rows])


if __name__ == "__main__":
    sys.exit(main())
