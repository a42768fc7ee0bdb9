"""Searches for a seed that detects a mutant, and runs all the mutants of one simulation from the command line."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from tests.support.mutation import check_detection

Patches = Iterator[tuple[Any, str, Any]]
"""The owner, name and new value of each attribute or dictionary entry that a mutant replaces."""

_HELP = {"first": "first seed", "seeds": "maximum number of seeds per mutant", "steps": "steps per seed"}
_VIOLATION_CHARACTERS = 170


class Detection(NamedTuple):
    """How many seeds it took to detect a mutant, and the first line of the failure."""

    seeds: int
    violation: str


@contextmanager
def patched(patches: Patches) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, name, value in patches:
            is_entry = isinstance(owner, dict)
            stack.enter_context(patch.dict(owner, {name: value}) if is_entry else patch.object(owner, name, value))
        yield


def search(
    applied: Callable[[], AbstractContextManager[object]],
    run: Callable[[int], object],
    first: int,
    seeds: int,
    *,
    is_violation: Callable[[BaseException | None], bool] = lambda cause: True,
    confirm: bool = False,
) -> Detection | None:
    """Run seeds with a mutant until one fails. Return None if the mutant survives.

    Args:
        applied: Applies the mutant within a block.
        run: Runs a seed, and raises `AssertionError` if it fails.
        is_violation: Given the cause of that error, returns whether it counts as a detection.
        confirm: Run the failing seed again without the mutant.

    Raises:
        AssertionError: With `confirm`, the seed also fails without the mutant.
        BrokenMutant: The mutant no longer fits the code.
    """
    for seed in range(first, first + seeds):
        try:
            with applied():
                run(seed)
        except AssertionError as error:
            check_detection(error)
            if is_violation(error.__cause__):
                if confirm:
                    run(seed)
                return Detection(seed - first + 1, str(error).partition("\n")[0])
    return None


def run_mutants(description: str, names: Iterable[str], hunt: Callable[..., Detection | None], **defaults: int) -> int:
    """Print the outcome of each selected mutant, and return the exit code, which is 1 if any survives.

    Each of `defaults` (`first`, `seeds`, `steps`) becomes an option, whose value is passed to `hunt` after the name.
    """
    parser = argparse.ArgumentParser(description=description)
    for option, default in defaults.items():
        parser.add_argument(f"--{option}", type=int, default=default, help=_HELP[option])
    parser.add_argument("--only", default="", help="run only mutants whose names contain this text")
    options = vars(parser.parse_args())
    only = options.pop("only")
    selected, missed = [name for name in names if only in name], []
    for name in selected:
        began = time.monotonic()
        if (found := hunt(name, **options)) is None:
            missed.append(name)
            outcome = "NOT CAUGHT"
        else:
            outcome = f"after {found.seeds} seeds: {found.violation[:_VIOLATION_CHARACTERS]}"
        print(f"{name} ({time.monotonic() - began:.0f} s): {outcome}", flush=True)
    print(f"{len(selected) - len(missed)} of {len(selected)} caught; missed: {', '.join(missed) or 'none'}")
    return 1 if missed else 0
