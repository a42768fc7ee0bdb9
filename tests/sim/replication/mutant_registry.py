"""The registry of mutants, each of which disables one rule (see `mutants`)."""

from __future__ import annotations

from collections.abc import Callable

from tests.sim.mutant_runner import Patches

MUTANTS: dict[str, Callable[[], Patches]] = {}


def mutant(make: Callable[[], Patches]) -> Callable[[], Patches]:
    """Register a mutant under its function's name. The docstring must say which rule it disables."""
    MUTANTS[make.__name__] = make
    return make
