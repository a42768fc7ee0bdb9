"""Search for one planted bug: simulate a patched copy of the source, then rerun the failing seed without the bug."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from tests.planted.patches import ROOT, Breakage, broken

ENDLESS = 10**9
"""Seeds: the time ends the search."""
_FAILED = re.compile(r"seed (\d+) failed[^:]*: (\w+): (.*)")
_MISTAKES = ("NameError", "AttributeError", "ImportError", "TypeError", "UnboundLocalError")
"""Of the patch: code that cannot run shows nothing about the simulation."""


class Found(NamedTuple):
    """The seed that showed a violation, the how many-th it was, and what it says."""

    seed: int
    seeds: int
    seconds: float
    violation: str


class NotFound(Exception):
    """No violation in time, or one that the breakage has not made."""


def hunt(breakage: Breakage, copy: Path, first: int, seconds: float, seeds: int = ENDLESS) -> Found:
    """Run seeds from `first` on. `copy` is a folder to be made. Raises `NotFound`, `PatchOutdated`."""
    copied(broken(breakage), copy)
    began = time.monotonic()
    ended = simulate(copy, breakage.found_by, first, seeds, seconds)
    took = time.monotonic() - began
    if ended is None:
        raise NotFound(f"no violation in {took:.0f} s")
    failure = _FAILED.search(ended.said)
    if failure is None:
        raise NotFound(f"the simulation ended:\n{ended.said}")
    seed, kind, violation = int(failure[1]), failure[2], failure[3]
    if kind in _MISTAKES:
        raise NotFound(f"the patch is no running code: {kind}: {violation}")
    without = simulate(ROOT, breakage.found_by, seed, 1, seconds)
    if without is None or not without.passed:
        said = "it does not end" if without is None else without.said.partition("\n")[0]
        raise NotFound(f"seed {seed} fails without the breakage too: {said}")
    return Found(seed, seed - first + 1, took, violation)


def copied(changed: Mapping[str, str], copy: Path) -> None:
    """Make `copy` a copy of the source in which these files are changed."""
    for part in ("flyq", "tests/sim"):
        shutil.copytree(ROOT / part, copy / part)
    for file, text in changed.items():
        (copy / file).write_text(text)


class Ended(NamedTuple):
    """A simulation that has, and all that it printed."""

    passed: bool
    said: str


def simulate(source: Path, module: tuple[str, ...], first: int, seeds: int, seconds: float) -> Ended | None:
    """Run `module` of that source until its seeds are done or one fails; None when the time is over before."""
    command = (sys.executable, "-m", *module, "--first", str(first), "--seeds", str(seeds))
    environment = {**os.environ, "PYTHONPATH": str(source)}
    try:
        ended = subprocess.run(
            command, cwd=source, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=seconds
        )
    except subprocess.TimeoutExpired:
        return None
    return Ended(ended.returncode == 0, ended.stdout.decode(errors="replace"))
