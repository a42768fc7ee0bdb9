"""Inject faults into three real brokers under load, then verify everything that was acknowledged.

Each seed draws a subset of the workloads, faults and settings. Run by `make chaos`, `make powercut` and `make corrupt`.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import itertools
import logging
import math
import secrets
import shutil
import signal
import sys
import tempfile
import textwrap
import traceback
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.chaos.campaign import KNOWN, MIN_ACKNOWLEDGED_SHARE, PRIVILEGED, Outcome, Plan, campaign
from tests.chaos.environment import why_unprivileged
from tests.chaos.hangs import STACKS_PREFIX
from tests.chaos.rounds import plan_rounds
from tests.chaos.swarm import NAMES, Choices, Draw, draw
from tests.chaos.tuning import Tuning
from tests.support.programs import conda
from tests.support.storage.loop_disk import FILE_SYSTEMS

CLUSTER_MINUTES = 5.0
CLUSTER_ROUNDS = 5
"""Longer runs use several clusters in turn, each with the next seed and so with another draw."""
_ONLY = {"workloads": "--workloads", "faults": "--kinds", "settings": "--settings"}
"""The option that replaces each part of the draw."""


def _describe_fault(name: str) -> str:
    """Return a fault's entry in the help, with the first paragraph of its docstring."""
    fault = KNOWN[name]
    # An outage is a partial application, whose argument is the impairment.
    docstring = inspect.getdoc(fault.args[0] if isinstance(fault, partial) else fault)
    if not docstring:
        raise ValueError(f"the fault {name} needs a docstring")
    summary = docstring.partition("\n\n")[0] + (" Needs root." if name in PRIVILEGED else "")
    return textwrap.fill(f"  {name}: {summary}", subsequent_indent="      ")


def make_parser() -> argparse.ArgumentParser:
    groups = [textwrap.fill(f"{group}: {' '.join(sorted(NAMES[group]))}") for group in ("workloads", "settings")]
    names = "\n\n".join([*groups, "\n".join(["faults:", *map(_describe_fault, sorted(KNOWN))])])
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description=__doc__, epilog=names, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("mode", nargs="?", choices=("chaos", "powercut", "corrupt"), default="chaos")
    parser.add_argument("--rounds", type=int, default=50, help="number of powercut or corrupt rounds  [50]")
    parser.add_argument("--minutes", type=float, default=10.0, help="duration of chaos  [10]")
    parser.add_argument("--seed", type=int, help="first seed  [random]")
    features = {"nargs": "+", "metavar": "NAME", "default": [], "choices": sorted(itertools.chain(*NAMES.values()))}
    parser.add_argument("--with", dest="forced", help="add these to every draw", **features)
    parser.add_argument("--without", dest="excluded", help="never draw these", **features)
    for group, option in _ONLY.items():
        text = f"use exactly these {group}  [drawn]"
        parser.add_argument(option, dest=group, nargs="*", metavar="NAME", choices=sorted(NAMES[group]), help=text)
    parser.add_argument("--file-system", choices=FILE_SYSTEMS, default="ext4", help="of the disks in powercut  [ext4]")
    parser.add_argument("--dry-run", action="store_true", help="only print the draws")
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


def make_draw(args: argparse.Namespace, seed: int, *, privileged: bool) -> Draw:
    """Draw a seed's features. Raises `ValueError` if the command line arguments cannot be met."""
    only = {group: getattr(args, group) for group in _ONLY if getattr(args, group) is not None}
    return draw(args.mode, seed, Choices(args.forced, args.excluded, only), privileged=privileged)


def make_plan(args: argparse.Namespace, seed: int, drawn: Draw) -> Plan:
    """Build the plan for the command line arguments."""
    plan = Plan(seed, drawn.faults, workloads=drawn.workloads, tuning=Tuning(drawn.settings), first=args.forced)
    plan = plan._replace(file_system=args.file_system)
    return (
        plan._replace(seconds=60 * args.minutes) if args.mode == "chaos" else plan_rounds(args.mode, plan, args.rounds)
    )


def repeat_command(args: argparse.Namespace, seed: int) -> str:
    """Return the command that repeats the draw and the schedule."""
    length = {
        "chaos": f"MINUTES={args.minutes:g}",
        "powercut": f"CUTS={args.rounds}",
        "corrupt": f"ROUNDS={args.rounds}",
    }
    options = {"--with": args.forced or None, "--without": args.excluded or None}
    options |= {option: getattr(args, group) for group, option in _ONLY.items()}
    options["--file-system"] = None if args.file_system == "ext4" else [args.file_system]
    words = " ".join(word for option, names in options.items() if names is not None for word in (option, *names))
    return f"make {args.mode} {length[args.mode]} SEED={seed}" + (f" ARGS='{words}'" if words else "")


def run_cluster(args: argparse.Namespace, seed: int, drawn: Draw, *, privileged: bool) -> Outcome | None:
    """Run a campaign on a new cluster. Returns None if interrupted. The directory is kept after a failure."""
    if args.directory is not None:
        args.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"flyq-{args.mode}-{seed}-", dir=args.directory))
    logging.basicConfig(
        filename=directory / "clients.log", level=logging.INFO, format="%(asctime)s %(message)s", force=True
    )
    keep_directory = False
    try:
        plan = make_plan(args, seed, drawn)
        if "outbox" in drawn.workloads:
            conda.program("postgres")  # It cannot be installed from inside the network namespaces.
        outcome = asyncio.run(_run_cancellable(directory / "cluster", plan, privileged=privileged))
        keep_directory = bool(outcome.violations) or any(directory.glob(f"cluster/{STACKS_PREFIX}*"))
        return outcome
    except (KeyboardInterrupt, asyncio.CancelledError):
        return None
    except Exception as error:  # The next seed can still run.
        keep_directory = True
        traceback.print_exc()
        return Outcome(Counter(), 0, 0.0, [f"the campaign stopped: {error!r}"])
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
    parser = make_parser()
    args = parser.parse_args(argv)
    first_seed = secrets.randbits(31) if args.seed is None else args.seed
    if args.file_system != "ext4" and args.mode != "powercut":
        parser.error("only powercut takes --file-system, because the fault read-only needs ext4")
    reason = why_unprivileged(args.file_system)
    if reason and args.mode == "powercut":
        print(f"cannot simulate power cuts: {reason}", file=sys.stderr)
        return 2
    if reason:
        print(f"skipping network and loop device faults: {reason}", file=sys.stderr)
    seeds = range(first_seed, first_seed + split_across_clusters(args))
    try:
        draws = {seed: make_draw(args, seed, privileged=not reason) for seed in seeds}
    except ValueError as error:
        parser.error(str(error))
    outcomes: dict[int, Outcome] = {}
    for number, (seed, drawn) in enumerate(draws.items(), 1):
        print(f"seed {seed} draws\n{drawn}", flush=True)
        if args.dry_run:
            continue
        if (outcome := run_cluster(args, seed, drawn, privileged=not reason)) is None:
            summarize(args, first_seed, draws, outcomes)
            return 130
        outcomes[seed] = outcome
        if len(seeds) > 1:
            print(f"cluster {number} of {len(seeds)}: {summary_line(args.mode, seed, outcome)}", flush=True)
    return 0 if args.dry_run or summarize(args, first_seed, draws, outcomes) else 1


def summarize(args: argparse.Namespace, first_seed: int, draws: dict[int, Draw], outcomes: dict[int, Outcome]) -> bool:
    """Print each violation with its draw, and the totals. Returns whether the run passed."""
    for seed, outcome in outcomes.items():
        if outcome.violations:
            print(f"FAILED: {repeat_command(args, seed)}\n{draws[seed]}")
            print("\n".join(f"  violation: {text.splitlines()[0][:400]}" for text in outcome.violations))
    total = combine_outcomes([*outcomes.values()])
    print(f"took effect: {', '.join(f'{kind} {count}' for kind, count in sorted(total.faults.items()))}")
    enough = args.mode != "chaos" or total.acknowledged >= MIN_ACKNOWLEDGED_SHARE * total.offered
    if not enough:
        print(f"fewer than {MIN_ACKNOWLEDGED_SHARE:.0%} of {total.offered:.0f} records were acknowledged")
    print(summary_line(args.mode, first_seed, total))
    return enough and not total.violations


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
        sum(outcome.offered for outcome in outcomes),
        [violation for outcome in outcomes for violation in outcome.violations],
    )


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
