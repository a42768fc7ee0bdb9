"""Inject faults into three real brokers under load, then verify everything that was acknowledged.

Run by `make chaos`, `make powercut` and `make corrupt`.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import secrets
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.campaign import ACKNOWLEDGED_A_MINUTE, ALL, ALWAYS, Outcome, Plan, campaign
from tests.chaos.ground import why_unprivileged
from tests.chaos.rounds import corruption, power_cuts

CLUSTER_MINUTES = 12.0
CLUSTER_ROUNDS = 25
"""Longer runs use several clusters in turn, because logs only grow and the final check compares every record."""


def arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("what", nargs="?", choices=("chaos", "powercut", "corrupt"), default="chaos")
    parser.add_argument("--rounds", type=int, default=50, help="of powercut and corrupt  [50]")
    parser.add_argument("--minutes", type=float, default=10.0, help="of chaos  [10]")
    parser.add_argument("--seed", type=int, help="of the schedule  [drawn]")
    parser.add_argument("--kinds", nargs="+", choices=sorted(ALL), help="faults of chaos  [all that this machine can]")
    parser.add_argument("--directory", type=Path, help="put the data here  [temporary]")
    return parser


async def _cancellable(directory: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run a campaign that cleans up on Ctrl-C and SIGTERM, even in a background job, which would ignore SIGINT."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    return await campaign(directory, plan, privileged=privileged)


def last_line(what: str, seed: int, outcome: Outcome) -> str:
    """Format the summary, which scripts also parse."""
    faults = f"{outcome.faults.total()} faults of {len(outcome.faults)} kinds"
    return f"{what}: seed {seed}, {faults}, {outcome.acknowledged} acknowledged, {len(outcome.violations)} violations"


def plan_of(given: argparse.Namespace, seed: int, *, privileged: bool) -> Plan:
    """Build the plan for the command line arguments."""
    if given.what == "powercut":
        return power_cuts(seed, given.rounds)
    if given.what == "corrupt":
        return corruption(seed, given.rounds)
    return Plan(seed, given.kinds or sorted(ALL if privileged else ALWAYS), seconds=60 * given.minutes)


def again(given: argparse.Namespace, seed: int) -> str:
    """Return the command that repeats the schedule."""
    if given.what != "chaos":
        return f"make {given.what} {'CUTS' if given.what == 'powercut' else 'ROUNDS'}={given.rounds} SEED={seed}"
    kinds = f" ARGS='--kinds {' '.join(given.kinds)}'" if given.kinds else ""
    return f"make chaos MINUTES={given.minutes:g} SEED={seed}{kinds}"


def one(given: argparse.Namespace, seed: int, *, privileged: bool) -> Outcome | None:
    """Run a campaign on a new cluster. Returns None if interrupted. The directory is kept after a failure."""
    directory = Path(tempfile.mkdtemp(prefix=f"flyq-{given.what}-{seed}-", dir=given.directory))
    logging.basicConfig(
        filename=directory / "clients.log", level=logging.INFO, format="%(asctime)s %(message)s", force=True
    )
    keep = False
    try:
        plan = plan_of(given, seed, privileged=privileged)
        outcome = asyncio.run(_cancellable(directory / "cluster", plan, privileged=privileged))
        keep = bool(outcome.violations)
        return outcome
    except (KeyboardInterrupt, asyncio.CancelledError):
        return None
    except BaseException:
        keep = True
        raise
    finally:
        if not keep:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            print(f"history, logs and data: {directory}\nthe same schedule: {again(given, seed)}")


def main(argv: Sequence[str]) -> int:
    """Return 0 only if there are no violations and, in chaos mode, enough records were acknowledged."""
    given = arguments().parse_args(argv)
    first = secrets.randbits(31) if given.seed is None else given.seed
    why = why_unprivileged()
    if why and given.what == "powercut":
        print(f"the power of a disk cannot be cut: {why}", file=sys.stderr)
        return 2
    if why:
        print(f"without faults of networks and whole disks: {why}", file=sys.stderr)
    clusters = shared(given)
    outcomes: list[Outcome] = []
    for seed in range(first, first + clusters):
        outcome = one(given, seed, privileged=not why)
        if outcome is None:
            return 130
        outcomes.append(outcome)
        if clusters > 1:
            print(f"cluster {len(outcomes)} of {clusters}: {last_line(given.what, seed, outcome)}", flush=True)
    outcome = together(outcomes)
    enough = given.what != "chaos" or outcome.acknowledged >= ACKNOWLEDGED_A_MINUTE * outcome.seconds / 60
    if not enough:
        print(f"fewer than {ACKNOWLEDGED_A_MINUTE} a minute were acknowledged")
    print(last_line(given.what, first, outcome))
    return 0 if enough and not outcome.violations else 1


def shared(given: argparse.Namespace) -> int:
    """Return the number of clusters to run, and reduce the minutes or rounds in `args` to one cluster's share."""
    if given.what == "chaos":
        clusters = math.ceil(given.minutes / CLUSTER_MINUTES)
        given.minutes /= clusters
    else:
        clusters = math.ceil(given.rounds / CLUSTER_ROUNDS)
        given.rounds = math.ceil(given.rounds / clusters)
    return clusters


def together(outcomes: Sequence[Outcome]) -> Outcome:
    """Sum the outcomes of consecutive clusters."""
    return Outcome(
        sum((outcome.faults for outcome in outcomes), Counter()),
        sum(outcome.acknowledged for outcome in outcomes),
        sum(outcome.seconds for outcome in outcomes),
        [violation for outcome in outcomes for violation in outcome.violations],
    )


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
