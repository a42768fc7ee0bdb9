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

from tests.runners.planted.patches import ROOT, Breakage, patched_files

UNLIMITED_SEEDS = 10**9
"""A seed count so large that only the time limit ends the search."""
_FAILED = re.compile(r"seed (\d+) failed[^:]*: (\w+): (.*)")
_PATCH_ERRORS = ("NameError", "AttributeError", "ImportError", "TypeError", "UnboundLocalError")
"""Errors that mean that the patch itself is broken, so they do not count as a detection."""


class Found(NamedTuple):
    """The failing seed, the number of seeds tried, the time taken and the violation."""

    seed: int
    seeds: int
    seconds: float
    violation: str


class NotFound(Exception):
    """The simulation found no violation in time, or one that the planted bug did not cause."""


def hunt(breakage: Breakage, copy: Path, first: int, seconds: float, seeds: int = UNLIMITED_SEEDS) -> Found:
    """Search from seed `first`, in a source copy created at `copy`. Raises `NotFound` or `PatchOutdated`."""
    copy_source(patched_files(breakage), copy)
    began = time.monotonic()
    result = simulate(copy, breakage.found_by, first, seeds, seconds)
    took = time.monotonic() - began
    if result is None:
        raise NotFound(f"no violation in {took:.0f} s")
    failure = _FAILED.search(result.output)
    if failure is None:
        raise NotFound(f"the simulation ended:\n{result.output}")
    seed, kind, violation = int(failure[1]), failure[2], failure[3]
    if kind in _PATCH_ERRORS:
        raise NotFound(f"the patched code cannot run: {kind}: {violation}")
    unpatched = simulate(ROOT, breakage.found_by, seed, 1, seconds)
    if unpatched is None or not unpatched.passed:
        output = "timed out" if unpatched is None else unpatched.output.partition("\n")[0]
        raise NotFound(f"seed {seed} fails without the patch too: {output}")
    return Found(seed, seed - first + 1, took, violation)


def copy_source(changed: Mapping[str, str], copy: Path) -> None:
    """Copy the source to `copy`, and overwrite the files in `changed`."""
    for part in ("flyq", "tests/sim"):
        shutil.copytree(ROOT / part, copy / part, ignore=shutil.ignore_patterns("*.pyc.*"))  # still being written
    for file, text in changed.items():
        (copy / file).write_text(text)


class SimulationResult(NamedTuple):
    """The result and output of a finished simulation."""

    passed: bool
    output: str


def simulate(source: Path, module: tuple[str, ...], first: int, seeds: int, seconds: float) -> SimulationResult | None:
    """Run `module` in `source` until all seeds pass or one fails. Returns None on a timeout."""
    command = (sys.executable, "-m", *module, "--first", str(first), "--seeds", str(seeds))
    environment = {**os.environ, "PYTHONPATH": str(source)}
    try:
        result = subprocess.run(
            command, cwd=source, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=seconds
        )
    except subprocess.TimeoutExpired:
        return None
    return SimulationResult(result.returncode == 0, result.stdout.decode(errors="replace"))
