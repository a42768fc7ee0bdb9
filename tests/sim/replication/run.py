"""Run the replication simulation over many seeds:

    python -m tests.sim.replication.run --seeds 1000 --first 0 --steps 1500

Each seed chooses its features, unless a flag sets them for all seeds:
- Every third seed replicates metadata with real Raft (`--raft`), and the others use an ideal log (`--ideal`).
- Every fourth seed has compacted topics (`--compact`).
- In about one seed in four, leaders receive delayed acknowledgements (`--late-acks`; see `traps.py`).
- About half of the seeds reassign partitions (`--moves`, `--no-moves`).
- In about half of the seeds, brokers report full disks (`--disks`). One seed in eight ends with a broker that is dead
  or full for 30 s (`--outage`, which implies `--disks`). Both flags have a `--no-` form.
- In about half of the seeds, brokers have racks, whose readers use followers (`--racks`, `--no-racks`).
- In about half of the seeds, each broker draws its `log` settings at every start (`--settings`, `--no-settings`).
- One seed in five instead reverts disks to earlier states, with its own checker (`--reverts`, `--no-reverts`).
- One seed in ten instead has tiered topics (`--tiered`, `--no-tiered`).

`--evict` limits each partition to two producers.

Prints the numbers of seeds, steps, steps per second and violations. For a failing seed, prints its last events and the
command that replays it. Exits with 1 if any seed fails.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys

from tests.sim.replication.broker_settings import BrokerSettings
from tests.sim.replication.compacting import CompactingFaults, CompactingWorld
from tests.sim.replication.demotions import Demotions
from tests.sim.replication.disks import DiskFaults
from tests.sim.replication.faults import Faults
from tests.sim.replication.liveness import Liveness
from tests.sim.replication.moves import Moves
from tests.sim.replication.node import Node
from tests.sim.replication.rack_readers import RackReaders
from tests.sim.replication.raft_world import RaftFaults, RaftWorld
from tests.sim.replication.reverts import RevertFaults, RevertWorld
from tests.sim.replication.tiered import run_tiered
from tests.sim.replication.world import World
from tests.sim.seeds import run_seeds, seed_options

STEPS = 1500
RAFT_EVERY = 3
"""One seed in this many uses real Raft."""
COMPACT_EVERY = 4
"""One seed in this many uses compacted topics."""
LATE_ACKS_EVERY = 4
"""About one seed in this many repeatedly sets the `late_acks` trap."""
OUTAGE_EVERY = 8
REVERTS_EVERY = 5
TIERED_EVERY = 10


def run_seed(
    seed: int,
    steps: int = STEPS,
    node_class: type[Node] = Node,
    raft: bool | None = None,
    compact: bool | None = None,
    late_acks: bool | None = None,
    evict: bool = False,
    moves: bool | None = False,
    disks: bool | None = False,
    outage: bool | None = False,
    trap: str | None = None,
    racks: bool | None = False,
    demotions: bool | None = False,
    settings: bool | None = False,
) -> World:
    """Run one seed, then heal the cluster. Raises `AssertionError` with the command that replays the run.

    For each option, None lets the seed decide. `raft` uses real Raft instead of an ideal log, and `compact` uses
    compacted topics with an ideal log. `late_acks` sets the trap of that name. `evict` sets a producer limit that
    causes evictions. `moves` adds reassignments. `disks` adds disk reports, and may empty the logs before healing.
    `outage` checks I20. `trap` names a method of `Traps` that is triggered repeatedly as replicas join the ISR.
    `settings` gives each broker its own `log` settings.
    """
    rng = random.Random(seed)
    brokers = rng.choice((3, 3, 3, 3, 5, 5, 1))
    late_acks = rng.randrange(LATE_ACKS_EVERY) == 0 if late_acks is None else late_acks
    compact = raft is None and seed % COMPACT_EVERY == 1 if compact is None else compact
    raft = not compact and (seed % RAFT_EVERY == 0 if raft is None else raft)
    world_class, faults_class = (
        (CompactingWorld, CompactingFaults) if compact else (RaftWorld, RaftFaults) if raft else (World, Faults)
    )
    world = world_class(seed, brokers, node_class)
    world.oracle.evicts = evict
    faults = faults_class(world)
    if late_acks:
        faults.add_frequent(world.traps.late_acks)
    if trap:
        faults.add_frequent(faults.false_fence)  # so that replicas leave the ISR and join it again
        faults.add_frequent(getattr(world.traps, trap))
    moves = random.Random(f"moves {seed}").random() < 0.5 if moves is None else moves
    if moves:
        Moves(faults).schedule()
    degraded = random.Random(f"degraded {seed}")
    drawn_outage, drawn_disks = degraded.randrange(OUTAGE_EVERY) == 0, degraded.random() < 0.5
    outage = drawn_outage and disks is not False if outage is None else outage
    world.reports_disks = disks = outage or (drawn_disks if disks is None else disks)
    if disks:
        DiskFaults(faults).schedule()
    racks = random.Random(f"racks {seed}").random() < 0.5 if racks is None else racks
    rack_readers = RackReaders(world) if racks else None
    demotions = random.Random(f"demotions {seed}").random() < 0.3 if demotions is None else demotions
    if demotions:
        Demotions(faults).schedule()
    settings = random.Random(f"settings {seed}").random() < 0.5 if settings is None else settings
    if settings:
        world.broker_settings = BrokerSettings(world)
    liveness = Liveness(faults)
    try:
        with world.clients.producers.patched_limits():
            faults.begin()
            world.run(steps)
            if disks and degraded.random() < 0.5:
                liveness.empty_logs()
            faults.heal()
            liveness.check_idle()
            if rack_readers:
                rack_readers.check_agreement()
            if outage:
                liveness.check_outage()
    except Exception as error:
        trace = world.format_trace(80)
        raise AssertionError(
            f"seed {seed} failed at step {world.steps}: {type(error).__name__}: {error}\n{trace}\n"
            f"replay: python -m tests.sim.replication.run --first {seed} --seeds 1 --steps {steps} "
            f"{'--compact' if compact else '--raft' if raft else '--ideal'} --{'' if late_acks else 'no-'}late-acks"
            f"{' --evict' if evict else ''} --{'' if moves else 'no-'}moves "
            f"--{'' if disks else 'no-'}disks --{'' if outage else 'no-'}outage{f' --trap {trap}' if trap else ''}"
            f" --{'' if racks else 'no-'}racks --{'' if demotions else 'no-'}demotions"
            f" --{'' if settings else 'no-'}settings"
        ) from error
    return world


def run_reverts(seed: int, steps: int = STEPS) -> World:
    """Like `run_seed`, but with disks that return to earlier states (I23)."""
    world = RevertWorld(seed, random.Random(seed).choice((3, 3, 3, 5)))
    faults = RevertFaults(world)
    try:
        faults.begin()
        world.run(2 * steps)  # the steps are cheaper, and restarts use many
        faults.heal()
    except Exception as error:
        raise AssertionError(
            f"seed {seed} failed at step {world.steps}: {type(error).__name__}: {error}\n{world.format_trace(80)}\n"
            f"replay: python -m tests.sim.replication.run --first {seed} --seeds 1 --steps {steps} --reverts"
        ) from error
    return world


def main() -> int:
    parser = seed_options("Seeded simulation of replication", STEPS)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--raft", action="store_true", default=None, help="the real Raft in every seed")
    mode.add_argument("--ideal", action="store_false", dest="raft", default=None, help="an ideal log in every seed")
    parser.add_argument("--compact", action="store_true", default=None, help="compacted topics in every seed")
    trap = "delayed acknowledgements in every seed or in none"
    parser.add_argument("--late-acks", action=argparse.BooleanOptionalAction, help=trap)
    parser.add_argument("--evict", action="store_true", help="evict producers in every seed")
    parser.add_argument("--demotions", action=argparse.BooleanOptionalAction, help="demotions in every seed or in none")
    parser.add_argument("--moves", action=argparse.BooleanOptionalAction, help="reassignments in every seed or in none")
    parser.add_argument("--disks", action=argparse.BooleanOptionalAction, help="disk reports in every seed or in none")
    parser.add_argument("--outage", action=argparse.BooleanOptionalAction, help="an outage in every seed or in none")
    traps = ("change_flush_policy", "late_join", "raise_min_isr", "slow_join")
    parser.add_argument("--trap", choices=traps, help="set this trap often")
    parser.add_argument("--reverts", action=argparse.BooleanOptionalAction, help="reverts in every seed or in none")
    parser.add_argument("--tiered", action=argparse.BooleanOptionalAction, help="tiering in every seed or in none")
    parser.add_argument("--racks", action=argparse.BooleanOptionalAction, help="rack readers in every seed or in none")
    settings = "different settings on each broker in every seed or in none"
    parser.add_argument("--settings", action=argparse.BooleanOptionalAction, help=settings)
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # full disks are expected
    modes = ("raft", "compact", "late_acks", "evict", "moves", "disks", "outage", "trap", "racks", "demotions")
    modes += ("settings",)
    chosen = {name: getattr(options, name) for name in modes}
    is_mixed = all(getattr(options, name) == parser.get_default(name) for name in (*modes, "reverts", "tiered"))

    def run(seed: int) -> World:
        if options.reverts or (is_mixed and seed % REVERTS_EVERY == 2):
            return run_reverts(seed, options.steps)
        if options.tiered or (is_mixed and seed % TIERED_EVERY == 4):
            return run_tiered(seed, options.steps)
        return run_seed(seed, options.steps, **chosen)

    return run_seeds(options, run)


if __name__ == "__main__":
    sys.exit(main())
