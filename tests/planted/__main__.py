"""Plant every breakage in a copy of the source, one at a time; a simulation must find each in time:

    python -m tests.planted --minutes 10 [--first SEED] [--only WORDS] [--write]

The first seed is taken from the clock, so nobody has run the seeds before. Prints for each breakage what found it, the
seed and the seconds; `--write` puts that into `docs/internals/fault-testing.md`. Exit code 1 if one was not found, or
if the seed fails without the breakage too.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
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
    which.add_argument("--write", action="store_true", help="the results into docs/internals/fault-testing.md")
    options = parser.parse_args()
    chosen = [breakage for breakage in breakages() if options.only in breakage.name]
    print(f"{len(chosen)} breakages, seeds from {options.first} on", flush=True)
    found: dict[str, Found] = {}
    with tempfile.TemporaryDirectory(prefix="flyq-planted-") as folder:
        for breakage in chosen:
            try:
                one = hunt(breakage, Path(folder, breakage.name), options.first, options.minutes * 60)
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
    if options.write:
        DOCUMENT.write_text(replaced(DOCUMENT.read_text(), "planted bugs", table(chosen, found, options.first)))
    return 1 if missed or not chosen else 0


def table(chosen: Sequence[Breakage], found: Mapping[str, Found], first: int) -> str:
    """The results for people."""
    rows = [
        f"Seeds from {first} on, on one processor:",
        "",
        "| bug | found by | seeds | seconds |",
        "|---|---|---|---|",
    ]
    for breakage in chosen:
        one = found.get(breakage.name)
        figures = f"{one.seeds} | {one.seconds:.1f}" if one else "not found | "
        rows.append(f"| `{breakage.name}`: {breakage.what} | {breakage.simulation} | {figures} |")
    return "\n".join(rows)


if __name__ == "__main__":
    sys.exit(main())
