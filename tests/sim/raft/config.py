"""Sizes, speeds and fault probabilities drawn from a seed. Most seeds enable only a few faults (swarm testing)."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

MS = 1000
SECOND = 1000 * MS

FAULTS = {
    "kill": 3.0,
    "power_cut": 3.0,
    "torn_write": 3.0,
    "blackout": 1.0,
    "pause": 2.0,
    "stall": 2.0,
    "one_way": 3.0,
    "isolate": 2.0,
    "split": 1.0,
    "reset": 2.0,
    "slow_disk": 2.0,
    "stuck_disk": 1.0,
    "failing_disk": 1.0,
    "wipe": 1.5,
    "reinstall": 1.5,
    "transfer": 1.5,
    "storm": 2.0,
}
"""The weight of each fault. `FaultyCluster.do_NAME` injects it."""


@dataclass
class Swarm:
    """The parameters of one seed. Times are in microseconds."""

    nodes: int
    faults: dict[str, float]
    fault_every: int
    propose_every: int
    loss: float
    duplicate: float
    late: float
    delay: int
    fsync: int
    snapshot_every: int
    chunk_bytes: int
    tail_bytes: int
    batch_bytes: int
    election_max_ms: int
    codec: bool
    """Whether messages are encoded and decoded in transit."""
    observers: int = 0
    """Nodes that start as observers, numbered after the `nodes` founders."""
    change_every: int = 0
    """The mean time between attempts to change the voters, or 0 for none."""
    interrupt_change: float = 0.0
    """The probability that a leader is stopped or cut off during its change."""
    fewest_voters: int = 1


def quiet(nodes: int = 3) -> Swarm:
    """Return parameters without random faults."""
    return Swarm(
        nodes=nodes,
        faults={},
        fault_every=SECOND,
        propose_every=50 * MS,
        loss=0.0,
        duplicate=0.0,
        late=0.0,
        delay=500,
        fsync=2 * MS,
        snapshot_every=20,
        chunk_bytes=16,
        tail_bytes=200,
        batch_bytes=500,
        election_max_ms=2000,
        codec=True,
    )


def swarm(rng: random.Random, observers: int = 0) -> Swarm:
    """Draw random parameters."""
    chosen = {name: weight for name, weight in FAULTS.items() if rng.random() < 0.5}
    if not chosen:
        chosen = dict(FAULTS)
    return Swarm(
        nodes=rng.choice((3, 5)),
        faults=chosen,
        fault_every=rng.choice((120, 300, 800, 2000)) * MS,
        propose_every=rng.choice((10, 30, 80, 400, 2000)) * MS,
        loss=rng.choice((0.0, 0.0, 0.02, 0.1)),
        duplicate=rng.choice((0.0, 0.0, 0.05, 0.3)),
        late=rng.choice((0.0, 0.0, 0.02, 0.2)),
        delay=rng.choice((200, 1000, 20 * MS, 150 * MS)),
        fsync=rng.choice((200, 2 * MS, 2 * MS, 30 * MS, 300 * MS)),
        snapshot_every=rng.choice((4, 10, 30)),
        chunk_bytes=rng.choice((16, 64, 4096)),
        tail_bytes=rng.choice((0, 0, 200, 5000)),
        batch_bytes=rng.choice((100, 300, 5000)),
        election_max_ms=rng.choice((1050, 1300, 2000)),
        codec=rng.random() < 0.2,
        observers=observers,
    )


def world_of(seed: int, rng: random.Random) -> Swarm:
    """Draw a seed's parameters. Two seeds of three change the voters, with fewer other faults so that some commit."""
    world = swarm(rng, observers=(0, 1, 0, 3)[seed % 4])
    if seed % 3 == 0:
        return world
    founders = rng.choice((1, 3, 3, 5))
    return replace(
        world,
        nodes=founders,
        observers=max(0, rng.choice((3, 4, 5, 5, 6)) - founders),
        fault_every=rng.choice((300, 800, 2000)) * MS,
        propose_every=rng.choice((80, 400, 400, 2000)) * MS,
        change_every=rng.choice((50, 100, 300)) * MS,
        interrupt_change=rng.choice((0.0, 0.3, 0.7)),
        fewest_voters=rng.choice((1, 2, 3)),
    )
