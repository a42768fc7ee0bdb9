"""Run the Raft simulation over many seeds:

    python -m tests.sim.raft.run --seeds 1000 --first 0 --steps 3000

Prints the numbers of seeds, steps, steps per second and violations. For a failing seed, prints its last events and the
command that replays it. Exits with 1 if any seed fails.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter

from flyq.raft.core.machine import Machine
from flyq.raft.store.member_store import MemberStore
from tests.sim.raft.faults import FaultyCluster

STEPS = 3000


def run_seed(
    seed: int, steps: int = STEPS, make: type[Machine] = Machine, make_store: type[MemberStore] = MemberStore
) -> FaultyCluster:
    """Run one seed, then heal all faults. Raises `AssertionError` with the command that replays the seed."""
    cluster = FaultyCluster(seed, make, make_store)
    try:
        cluster.begin()
        for _ in range(steps):
            cluster.step()
        cluster.heal()
        if seed % 5 == 0:
            cluster.check_service()
    except Exception as error:
        description = "\n".join([*(str(event) for event in cluster.trace[-60:]), cluster.describe()])
        raise AssertionError(
            f"seed {seed} failed at step {cluster.steps}: {type(error).__name__}: {error}\n{description}\n"
            f"replay: python -m tests.sim.raft.run --first {seed} --seeds 1 --steps {steps}"
        ) from error
    return cluster


def main() -> int:
    parser = argparse.ArgumentParser(description="Seeded simulation of consensus")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--steps", type=int, default=STEPS, help="events per run, before the faults end")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    parser.add_argument(
        "--seconds", type=float, default=float("inf"), help="start no more seeds after this many seconds"
    )
    options = parser.parse_args()
    began, steps, failed, seed = time.monotonic(), 0, 0, options.first
    counts: Counter[str] = Counter()
    for seed in range(options.first, options.first + options.seeds):
        if time.monotonic() - began > options.seconds:
            break
        try:
            cluster = run_seed(seed, options.steps)
        except AssertionError as error:
            failed += 1
            if not options.keep_going:
                print(error)
                print(f"{type(error.__cause__).__name__} came from:")
                raise SystemExit(1) from error.__cause__
            print(str(error).partition("\n")[0], flush=True)
            continue
        steps += cluster.steps
        counts.update(cluster.counts)
        counts["acknowledged"] += len(cluster.checker.acknowledged)
        counts["voter changes"] += len(cluster.checker.changes)
    took = time.monotonic() - began
    print(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    print(
        f"seeds {options.first} to {seed}: {steps} steps, {failed} violations, {took:.0f} s, {steps / took:.0f} steps/s"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
