"""Run the share group simulation over many seeds:

    python -m tests.sim.queues.run --seeds 1000 --first 0

For a failing seed, prints its last events and the command that replays it. Exits with 1 if any seed fails.
"""

from __future__ import annotations

import sys
from argparse import BooleanOptionalAction
from unittest.mock import patch

from flyq.groups.share import leader, parking, partition
from tests.sim.queues.faults import FAULTS, Faults
from tests.sim.queues.oracle import LONG_WAIT_MS
from tests.sim.queues.world import World
from tests.sim.seeds import run_seeds, seed_options

STEPS = 400


def run_seed(
    seed: int, steps: int = STEPS, planned: bool | None = None, faults: tuple[str, ...] = (), parks: bool | None = None
) -> World:
    """Run one seed, then heal all faults. Raises `AssertionError` with the command that replays the seed."""
    world = World(
        seed, seed % 5 == 0 and not faults if planned is None else planned, seed % 2 == 1 if parks is None else parks
    )
    injector, draw = Faults(world, faults), world.draw
    page_records = draw.page_records or partition.MIN_PAGE_RECORDS
    try:
        with (
            patch.object(leader, "unfinished_limit", lambda offsets: world.max_unfinished),
            patch.object(leader, "has_room_for_pages", lambda offsets: world.max_unfinished == draw.max_unfinished),
            patch.object(parking, "SPARSE_FRACTION", 0.7),
            patch.multiple(partition, LONG_WAIT_MS=LONG_WAIT_MS, MIN_PAGE_RECORDS=page_records),
            patch.multiple(partition, MAX_PARKED_RECORDS=draw.max_parked, MAX_UNFINISHED_RECORDS=draw.max_unfinished),
        ):
            while world.steps < steps:
                world.advance(0.1)
            injector.heal()
    except Exception as error:
        events = "\n".join(" ".join(map(str, event))[:400] for event in world.trace)
        raise AssertionError(
            f"seed {seed} failed at step {world.steps}: {type(error).__name__}: {error}\n{events}\n{world.draw}\n"
            f"replay: python -m tests.sim.queues.run --first {seed} --seeds 1 --steps {steps}"
            f" --{'' if draw.page_records else 'no-'}parks"
            f" --{'' if world.draw.planned else 'no-'}planned{' --faults ' if faults else ''}{' '.join(faults)}"
        ) from error
    return world


def main() -> int:
    parser = seed_options("Seeded simulation of share groups", STEPS)
    parser.add_argument(
        "--planned", action=BooleanOptionalAction, help="only clean restarts (default: every fifth seed)"
    )
    parser.add_argument("--parks", action=BooleanOptionalAction, help="park long waits (default: odd seeds)")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=(), help="use these faults instead of a draw")
    options = parser.parse_args()
    return run_seeds(
        options, lambda seed: run_seed(seed, options.steps, options.planned, tuple(options.faults), options.parks)
    )


if __name__ == "__main__":
    sys.exit(main())
