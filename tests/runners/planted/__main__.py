"""Apply each planted bug to a copy of the source, and check that a simulation finds it in time:

    python -m tests.runners.planted --minutes 10 [--first SEED] [--only WORDS]

The first seed comes from the clock. The exit code is 1 if a bug is not found, or if its seed also fails without it.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.runners.planted.hunt import Found, NotFound, hunt
from tests.runners.planted.patches import PatchOutdated, breakages


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that the simulations find each planted bug")
    parser.add_argument("--minutes", type=float, default=10, help="time limit per bug")
    parser.add_argument("--first", type=int, default=int(time.time()) * 1000, help="the first seed")
    parser.add_argument("--only", default="", help="only bugs whose name contains this text")
    options = parser.parse_args()
    chosen = [breakage for breakage in breakages() if options.only in breakage.name]
    print(f"{len(chosen)} planted bugs, starting at seed {options.first}", flush=True)
    found: dict[str, Found] = {}
    with tempfile.TemporaryDirectory(prefix="flyq-planted-") as directory:
        for breakage in chosen:
            try:
                detection = hunt(breakage, Path(directory, breakage.name), options.first, options.minutes * 60)
            except (NotFound, PatchOutdated) as error:
                print(f"{breakage.name}: NOT FOUND: {breakage.description} {error}", flush=True)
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


if __name__ == "__main__":
    sys.exit(main())
