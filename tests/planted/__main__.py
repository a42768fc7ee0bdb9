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
    parser = argparse.ArgumentParser(description="Deliberate breakages of the broker, found by simulation")
    parser.add_argument("--minutes", type=float, default=10, help="at most, for each")
    parser.add_argument("--first", type=int, default=int(time.time()) * 1000, help="the first seed")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--only", default="", help="names that hold this")
    which.add_argument("--write", action="store_true", help="only update the table in docs/internals/fault-testing.md")
    options = parser.parse_args()
    if options.write:
        DOCUMENT.write_text(replaced(DOCUMENT.read_text(), "planted bugs", table(breakages())))
        return 0
    chosen = [breakage for breakage in breakages() if options.only in breakage.name]
    print(f"{len(chosen)} breakages, seeds from {options.first} on", flush=True)
    found: dict[str, Found] = {}
    with tempfile.TemporaryDirectory(prefix="flyq-planted-") as directory:
        for breakage in chosen:
            try:
                one = hunt(breakage, Path(directory, breakage.name), options.first, options.minutes * 60)
            except (NotFound, PatchOutdated) as error:
                print(f"{breakage.name}: NOT FOUND: {error}", flush=True)
                continue
            found[breakage.name] = one
            told = f"{breakage.simulation}, seed {one.seed}, {one.seconds:.0f} s: {one.violation[:150]}"
            print(f"{breakage.name}: {told}", flush=True)
    missed = [breakage.name for breakage in chosen if breakage.name not in found]
    slowest = max((one.seconds for one in found.values()), default=0.0)
    print(
        f"planted: {len(found)} of {len(chosen)} found, the slowest in {slowest:.0f} s; "
        f"missed: {', '.join(missed) or 'none'}"
    )
    return 1 if missed or not chosen else 0


def table(bugs: Iterable[Breakage]) -> str:
    """Return a Markdown table of the bugs and the simulations that find them."""
    rows = [f"| `{bug.name}`: {bug.what} | {bug.simulation} |" for bug in bugs]
    return "\n".join(["| Bug | Found by |", "|---|---|", *rows])


if __name__ == "__main__":
    sys.exit(main())
