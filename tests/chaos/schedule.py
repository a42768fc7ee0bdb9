"""Derive an endless fault schedule from a seed. The schedule is the same on every machine."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

HOLD_SECONDS = (0.3, 2.5)
REST_SECONDS = (0.1, 1.0)


class Step(NamedTuple):
    """One fault in a schedule.

    `hold` scales the fault's duration and `rest` is the pause after it, both in seconds. `seed` determines the fault's
    random choices, such as the broker or the byte.
    """

    number: int
    kind: str
    hold: float
    rest: float
    seed: int

    def random(self) -> random.Random:
        """Return a new generator for this step's random choices."""
        return random.Random(self.seed)

    def __str__(self) -> str:
        return f"{self.number} {self.kind}"


def schedule(seed: int, kinds: Sequence[str], first: Collection[str] = ()) -> Iterator[Step]:
    """Yield each kind once before repeating any, so that short runs cover many. Raises `ValueError` without kinds.

    Each cycle starts with the kinds in `first`.
    """
    if not kinds:
        raise ValueError("no kinds of fault were given")
    rng = random.Random(seed)
    number = 0
    while True:
        shuffled = sorted(kinds)
        rng.shuffle(shuffled)
        for kind in sorted(shuffled, key=lambda kind: kind not in first):
            number += 1
            yield Step(number, kind, rng.uniform(*HOLD_SECONDS), rng.uniform(*REST_SECONDS), rng.getrandbits(32))
