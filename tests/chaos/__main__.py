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

from tests.chaos.campaign import ALL, MIN_ACKNOWLEDGED_PER_MINUTE, UNPRIVILEGED, Outcome, Plan, campaign
from tests.chaos.environment import why_unprivileged
from tests.chaos.rounds import corruption, power_cuts

CLUSTER_MINUTES = 12.0
CLUSTER_ROUNDS = 25
"""Longer runs use several clusters in turn, because logs only grow and the final check compares every record."""


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("mode", nargs="?", choices=("chaos", "powercut", "corrupt"), default="chaos")
    parser.add_argument("--rounds", type=int, default=50, help="number of powercut or corrupt rounds  [50]")
    parser.add_argument("--minutes", type=float, default=10.0, help="duration of chaos  [10]")
    parser.add_argument("--seed", type=int, help="seed of the fault schedule  [random]")
    parser.add_argument("--kinds", nargs="+", choices=sorted(ALL), help="fault kinds for chaos  [all available]")
    parser.add_argument("--directory", type=Path, help="put the data here  [temporary]")
    return parser


async def _run_cancellable(directory: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run a campaign that cleans up on Ctrl-C and SIGTERM, even in a background job, which would ignore SIGINT."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    return await campaign(directory, plan, privileged=privileged)


def summary_line(mode: str, seed: int, outcome: Outcome) -> str:
    """Format the summary, which scripts also parse."""
    faults = f"{outcome.faults.total()} faults of {len(outcome.faults)} kinds"
    return f"{mode}: seed {seed}, {faults}, {outcome.acknowledged} acknowledged, {len(outcome.violations)} violations"


def make_plan(args: argparse.Namespace, seed: int, *, privileged: bool) -> Plan:
    """Build the plan for the command line arguments."""
    if args.mode == "powercut":
        return power_cuts(seed, args.rounds)
    if args.mode == "corrupt":
        return corruption(seed, args.rounds)
    return Plan(seed, args.kinds or sorted(ALL if privileged else UNPRIVILEGED), seconds=60 * args.minutes)


def repeat_command(args: argparse.Namespace, seed: int) -> str:
    """Return the command that repeats the schedule."""
    if args.mode != "chaos":
        return f"make {args.mode} {'CUTS' if args.mode == 'powercut' else 'ROUNDS'}={args.rounds} SEED={seed}"
    kinds = f" ARGS='--kinds {' '.join(args.kinds)}'" if args.kinds else ""
    return f"make chaos MINUTES={args.minutes:g} SEED={seed}{kinds}"


def run_cluster(args: argparse.Namespace, seed: int, *, privileged: bool) -> Outcome | None:
    """Run a campaign on a new cluster. Returns None if interrupted. The directory is kept after a failure."""
    directory = Path(tempfile.mkdtemp(prefix=f"flyq-{args.mode}-{seed}-", dir=args.directory))
    logging.basicConfig(
        filename=directory / "clients.log", level=logging.INFO, format="%(asctime)s %(message)s", force=True
    )
    keep_directory = False
    try:
        plan = make_plan(args, seed, privileged=privileged)
        outcome = asyncio.run(_run_cancellable(directory / "cluster", plan, privileged=privileged))
        keep_directory = bool(outcome.violations)
        return outcome
    except (KeyboardInterrupt, asyncio.CancelledError):
        return None
    except BaseException:
        keep_directory = True
        raise
    finally:
        if not keep_directory:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            print(f"history, logs and data: {directory}\nto repeat the schedule: {repeat_command(args, seed)}")


def main(argv: Sequence[str]) -> int:
    """Return 0 only if there are no violations and, in chaos mode, enough records were acknowledged."""
    args = make_parser().parse_args(argv)
    first_seed = secrets.randbits(31) if args.seed is None else args.seed
    reason = why_unprivileged()
    if reason and args.mode == "powercut":
        print(f"cannot simulate power cuts: {reason}", file=sys.stderr)
        return 2
    if reason:
        print(f"skipping network and loop device faults: {reason}", file=sys.stderr)
    clusters = split_across_clusters(args)
    outcomes: list[Outcome] = []
    for seed in range(first_seed, first_seed + clusters):
        outcome = run_cluster(args, seed, privileged=not reason)
        if outcome is None:
            return 130
        outcomes.append(outcome)
        if clusters > 1:
            print(f"cluster {len(outcomes)} of {clusters}: {summary_line(args.mode, seed, outcome)}", flush=True)
    outcome = combine_outcomes(outcomes)
    enough = args.mode != "chaos" or outcome.acknowledged >= MIN_ACKNOWLEDGED_PER_MINUTE * outcome.seconds / 60
    if not enough:
        print(f"fewer than {MIN_ACKNOWLEDGED_PER_MINUTE} records per minute were acknowledged")
    print(summary_line(args.mode, first_seed, outcome))
    return 0 if enough and not outcome.violations else 1


def split_across_clusters(args: argparse.Namespace) -> int:
    """Return the number of clusters to run, and reduce the minutes or rounds in `args` to one cluster's share."""
    if args.mode == "chaos":
        clusters = math.ceil(args.minutes / CLUSTER_MINUTES)
        args.minutes /= clusters
    else:
        clusters = math.ceil(args.rounds / CLUSTER_ROUNDS)
        args.rounds = math.ceil(args.rounds / clusters)
    return clusters


def combine_outcomes(outcomes: Sequence[Outcome]) -> Outcome:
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
