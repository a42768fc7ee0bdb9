"""Fuzz one target with Atheris: `python -m tests.fuzz.worker TARGET [libFuzzer arguments]`."""

from __future__ import annotations

import logging
import sys
from itertools import count
from random import Random

import atheris

with atheris.instrument_imports(include=["flyq"]):
    from tests.fuzz.checks import feed, hangs_found, limit_memory
    from tests.fuzz.mutate import Damager
    from tests.fuzz.target import Target
    from tests.fuzz.targets import TARGETS


def fuzz(target: Target, arguments: list[str]) -> None:
    """Run libFuzzer, which ends the process."""
    inputs = count()

    def mutate(data: bytes, max_size: int, seed: int) -> bytes:
        random = Random(seed)
        if target.tree is not None and random.random() < 0.5:
            return Damager(random, target, [data]).next()[:max_size]
        data = atheris.Mutate(data, max_size)
        return target.seal(data)[:max_size] if target.seal is not None and random.random() < 0.9 else data

    def run(data: bytes) -> None:
        if next(inputs) % 1000 == 0:  # The limit is for single inputs, not for caches and the corpus.
            limit_memory()
        if (error := feed(target, data)) is not None:
            raise AssertionError(f"{target.name} raised {error!r}") from error

    logging.disable()
    atheris.Setup([sys.argv[0], *arguments], run, custom_mutator=mutate)
    with hangs_found():
        atheris.Fuzz()


if __name__ == "__main__":
    fuzz({target.name: target for target in TARGETS}[sys.argv[1]], sys.argv[2:])
