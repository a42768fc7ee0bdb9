"""Swarm testing: a seed draws a subset of the workloads, faults and settings. No I/O.

A run with every feature dilutes each combination, and some features hide the failures of others.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import NamedTuple

from tests.chaos import damage, rounds, scaling, slowed, tiered, tuning
from tests.chaos.campaign import ALL, KNOWN, LONG_OUTAGES, PRIVILEGED, QUIET
from tests.chaos.workload import EXACT, MIXED, WORKLOADS

NAMES = {
    "workloads": (*WORKLOADS, *slowed.WORKLOADS),
    "faults": tuple(KNOWN),
    "settings": (*tuning.SETTINGS, tuning.FLUSH_POLICIES, tuning.TIERED),
}
ON_REQUEST = frozenset({tuning.TIERED, *tiered.FAULTS})
"""Asking for one of these draws them all, except in `corrupt`."""
_NEED_SEGMENTS = frozenset({"damaged-segment", "damaged-segment-in-use", "torn-tails", "damaged-index"})
"""These expect the files that they choose to stay until a reader finds the damage."""
_PRIVILEGED = frozenset({*PRIVILEGED, *slowed.PRIVILEGED, *tuning.PRIVILEGED, "outbox"})
_NEED_REPLICAS = frozenset(damage.FAULTS) - {"damaged-index"} | {"read-only", "held-read-only", "reverted-disk"}
"""These destroy a replica's records or make them unreadable, so the workloads need another replica."""
_NEED_GROUP_POLICY = frozenset(KNOWN) - {
    "kill-one", "kill-raft-leader", "kill-partition-leader", "kill-two", "kill-all", "kill-again", "pause",
    "pause-leader", "pause-two", "pause-briefly", "stall", "clock-jump", "rolling-restart", "held-dead", "quiet-dead",
    "cut-off", "deafened", "muted", "broken-link", "flapping", "loss", "slow-link", "port-cut", "port-delay",
    "held-port-cut", "held-link-cut", "held-link-delay", "undone-setting", *scaling.FAULTS, *tiered.FAULTS,
}  # fmt: skip
"""The checks of all other faults may assume that every acknowledged record has been flushed."""


class Draw(NamedTuple):
    """The features of one run."""

    workloads: list[str]
    faults: list[str]
    settings: list[str]

    def __str__(self) -> str:
        return "\n".join(f"  {group}: {' '.join(names) or 'none'}" for group, names in self._asdict().items())


class Choices(NamedTuple):
    """The user's overrides. `only` maps a field of `Draw` to all of its features."""

    forced: Collection[str] = ()
    excluded: Collection[str] = ()
    only: Mapping[str, Collection[str]] = {}


def _chances(mode: str) -> dict[str, float]:
    """Return the features of a campaign, each with the probability that it is drawn."""
    chances = dict.fromkeys(WORKLOADS, 0.5) | dict.fromkeys(tuning.SETTINGS, 0.35) | {"compaction": 0.6}
    chances["no-journal"] = 0.25
    chances["broker-settings"] = 0.8
    if mode == "chaos":
        chances[tuning.FLUSH_POLICIES] = 0.25
        chances |= dict.fromkeys(slowed.WORKLOADS, 0.3) | dict.fromkeys(ALL, 0.3)
        return chances | dict.fromkeys(LONG_OUTAGES | QUIET, 0.12)  # Each takes as long as ten others.
    chances |= dict.fromkeys(rounds.INTERLUDES, 0.25)
    if mode == "powercut":
        return chances | dict.fromkeys(rounds.MAIN[mode], 1.0)
    return chances | dict.fromkeys(rounds.MAIN[mode], 0.4) | {"damaged-sole-tail": 0.8}


def _roll(seed: int, name: str) -> float:
    """Return a number from 0 to 1 that depends only on the arguments."""
    return int.from_bytes(hashlib.sha256(f"{seed} {name}".encode()).digest()[:4]) / 2**32


def draw(mode: str, seed: int, choices: Choices, *, privileged: bool) -> Draw:
    """Draw each feature independently, so that overriding one leaves the others as they were.

    Raises:
        ValueError: The choices contradict each other, or need what this campaign or machine lacks.
    """
    chances = {name: chance for name, chance in _chances(mode).items() if privileged or name not in _PRIVILEGED}
    forced = {EXACT.topic, *choices.forced, *(name for names in choices.only.values() for name in names)}
    if not forced.isdisjoint(scaling.FAULTS):
        forced.add(MIXED.topic)
    excluded = {*choices.excluded, *(name for group in choices.only for name in NAMES[group] if name not in forced)}
    if not forced.isdisjoint(_NEED_REPLICAS):
        excluded.add("one-replica")
    if not forced.isdisjoint(_NEED_GROUP_POLICY):
        excluded.add(tuning.FLUSH_POLICIES)
    if "narrow-links" in forced:  # The queues of `slow-links` are deeper than I22 allows.
        excluded.add("slow-links")
    if not forced.isdisjoint({"damaged-journal", "small-journal"}):
        excluded.add("no-journal")
    if mode != "corrupt" and not forced.isdisjoint(ON_REQUEST):
        chances |= dict.fromkeys(ON_REQUEST, 1.0)
        forced.add(tuning.TIERED)
        excluded = (excluded - {tuning.TIERED}) | {*choices.excluded, *_NEED_SEGMENTS}
    if unavailable := forced - chances.keys():
        raise ValueError(f"not available in this campaign, or without privileges: {' '.join(sorted(unavailable))}")
    if both := forced & excluded:
        raise ValueError(f"both required and ruled out by the options: {' '.join(sorted(both))}")
    rolls = {name: _roll(seed, name) / chances[name] for name in chances.keys() - excluded}
    drawn = forced | {name for name, roll in rolls.items() if roll < 1}
    impossible = {
        *(_NEED_REPLICAS if "one-replica" in drawn else ()),
        *(_NEED_GROUP_POLICY if tuning.FLUSH_POLICIES in drawn else ()),
        *(() if MIXED.topic in drawn else scaling.FAULTS),
        *(["narrow-links"] if "slow-links" in drawn else ()),
        *(["damaged-journal"] if "no-journal" in drawn else ()),
    }
    drawn -= impossible
    main = set(rounds.MAIN.get(mode, KNOWN))
    if drawn.isdisjoint(main) and (mode != "chaos" or "faults" not in choices.only):
        if not (candidates := (main & rolls.keys()) - impossible):
            raise ValueError(f"the options leave no fault for {mode}")
        drawn.add(min(candidates, key=rolls.__getitem__))
    return Draw(**{group: sorted(drawn.intersection(names)) for group, names in NAMES.items()})
