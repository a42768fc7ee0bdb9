"""Run the consumer group simulation over many seeds:

    python -m tests.sim.groups.run --seeds 1000 --first 0 --steps 3000 [--kafka] [--pauses]

Prints the numbers of seeds, steps, steps per second and violations. For a failing seed, prints its last events and the
command that replays it. Exits with 1 if any seed fails.
"""

from __future__ import annotations

import random
import sys
from argparse import BooleanOptionalAction
from unittest.mock import patch

from flyq.metadata.image import group_configs
from tests.sim.groups.faults import Faults
from tests.sim.groups.kafka_world import KafkaFaults, KafkaWorld
from tests.sim.groups.pausing_world import PausingFaults, PausingWorld
from tests.sim.groups.world import World
from tests.sim.seeds import run_seeds, seed_options

STEPS = 3000


def run_seed(seed: int, steps: int = STEPS, kafka: bool = False, pauses: bool = False) -> World:
    """Run one seed, then heal all faults. Raises `AssertionError` with the command that replays the seed."""
    world = (PausingWorld if pauses else KafkaWorld if kafka else World)(seed)
    faults = (PausingFaults if pauses else KafkaFaults if kafka else Faults)(world)
    session = random.Random(seed).choice((3_000, 3_000, 6_000, 12_000, 45_000))
    numbers = {**group_configs.NUMERIC_CONFIGS, group_configs.SESSION_MS: (session, 1_000, 1_800_000)}
    try:
        with patch.object(group_configs, "NUMERIC_CONFIGS", numbers):
            faults.begin()
            world.run(steps)
            faults.heal()
        faults.check_service()  # with the real default session
    except Exception as error:
        events = "\n".join(list(world.log)[-120:])
        raise AssertionError(
            f"seed {seed} failed at step {world.steps}: {type(error).__name__}: {error}\n{events}\n"
            f"replay: python -m tests.sim.groups.run --first {seed} --seeds 1 --steps {steps}"
            f" --{'kafka' if kafka else 'no-kafka'} --{'pauses' if pauses else 'no-pauses'}"
        ) from error
    return world


def main() -> int:
    parser = seed_options("Seeded simulation of consumer groups", STEPS)
    parser.add_argument("--kafka", action=BooleanOptionalAction, help="add Kafka clients (default: every third seed)")
    parser.add_argument("--pauses", action=BooleanOptionalAction, help="also pause groups (default: every fifth seed)")
    options = parser.parse_args()

    def run(seed: int) -> World:
        kafka = seed % 3 == 0 if options.kafka is None else options.kafka
        world = run_seed(seed, options.steps, kafka, seed % 5 == 0 if options.pauses is None else options.pauses)
        world.counts["rebuild"] += sum(
            log.rebuilds for broker in world.brokers.values() for log in broker.logs.values()
        )
        return world

    return run_seeds(options, run)


if __name__ == "__main__":
    sys.exit(main())
