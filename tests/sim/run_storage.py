"""Run the storage crash simulations (log, log manager, compaction, transactions or append journal) over many seeds:

    python -m tests.sim.run_storage --seeds 1000 --first 0 --steps 60 --what log

Prints the command that replays a failing seed. Exits with 1 if any seed fails.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Callable

from tests.sim.compaction_sim import CompactionSim
from tests.sim.journal_sim import JournalSim
from tests.sim.manager_sim import ManagerSim
from tests.sim.storage_sim import StorageSim
from tests.sim.transaction_log_sim import TransactionLogSim

STEPS = 60
SIMULATIONS: dict[str, Callable[[int], StorageSim | ManagerSim | CompactionSim | JournalSim]] = {
    "log": StorageSim,
    "manager": ManagerSim,
    "compaction": CompactionSim,
    "transactions": TransactionLogSim,
    "journal": JournalSim,
}


def run_seed(seed: int, steps: int = STEPS, simulation: str = "log") -> int:
    """Run one seed and return the number of crashes. Raises `AssertionError` with the command that replays the seed."""
    sim = SIMULATIONS[simulation](seed)
    try:
        sim.run(steps)
    except BaseException as error:
        events = "\n".join(sim.trace[-60:])
        raise AssertionError(
            f"seed {seed} failed: {type(error).__name__}: {error}\n{events}\n"
            f"replay: python -m tests.sim.run_storage --seeds 1 --first {seed} --steps {steps} --what {simulation}"
        ) from error
    return sim.crashes


def main() -> int:
    parser = argparse.ArgumentParser(description="Seeded crash simulation of the log")
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--steps", type=int, default=STEPS, help="operations per run")
    parser.add_argument("--what", dest="simulation", choices=tuple(SIMULATIONS), default="log", help="which simulation")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    options = parser.parse_args()
    began, crashes, failed = time.monotonic(), 0, 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            crashes += run_seed(seed, options.steps, options.simulation)
        except AssertionError as error:
            failed += 1
            if not options.keep_going:
                traceback.print_exception(error)
                return 1
            print(str(error).partition("\n")[0], flush=True)
    took = time.monotonic() - began
    print(f"{options.seeds} seeds of {options.steps} steps, {crashes} crashes, {failed} failed, {took:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
