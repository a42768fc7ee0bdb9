"""A pytest plugin that looks for a fast test that detects each mutant.

The tests first run without a mutant, which shows for each test the mutants that would have changed a value. Only those
tests can detect the mutant, so only they run with it.
"""

from __future__ import annotations

import gc
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import pytest

from tests.runners.guards.clauses import Mutant, Switch
from tests.runners.guards.forked import Outcome, run_forked
from tests.runners.selection.call_map import Entry
from tests.runners.selection.recorder import slot

CPU_SECONDS_PER_STAGE = 1.0
"""Limits the tests that run with one mutant. Almost every test with a broker reaches some clauses."""
UNMUTATED_SECONDS = 120.0
MIN_HANG_SECONDS = 5.0
HANG_FACTOR = 10
"""A test hangs if it takes this many times as long as without the mutant, and at least `MIN_HANG_SECONDS`."""


class Campaign:
    """Runs the tests in stages, each only for the mutants that remain.

    Args:
        equivalent: The names of the mutants that should survive. Only the first two stages run for them.
        earlier: The test that last detected each mutant.
        calls: The functions that each test file called when it was last recorded.

    Attributes:
        detected: The test that fails with each mutant, by the mutant's name.
        tried: The number of tests that have run with each mutant.
        failing: The tests that fail without a mutant, and so detect nothing.
    """

    def __init__(
        self, switch: Switch, equivalent: Collection[str], earlier: Mapping[str, str], calls: Mapping[str, Entry]
    ) -> None:
        self._switch, self._equivalent, self._earlier, self._calls = switch, equivalent, earlier, calls
        self._remaining = dict(enumerate(switch.mutants))
        self._unmutated: dict[pytest.Item, Outcome] = {}
        self._started: set[pytest.Item] = set()
        self._passes: dict[tuple[pytest.Item, ...], bool] = {}
        self.detected: dict[str, str] = {}
        self.tried: Counter[str] = Counter()
        self.failing: dict[str, str] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("the tests cannot be collected")
        gc.freeze()  # a collection in a fork would copy every page
        known = {self._earlier.get(str(mutant)) for mutant in self._switch.mutants}
        unit_tests = [item for item in session.items if item.nodeid.startswith("tests/unit/")]
        self._run_stage("earlier results", [item for item in session.items if item.nodeid in known])
        self._run_stage("unit tests", self._reaching(unit_tests))
        self._remaining = {number: it for number, it in self._remaining.items() if str(it) not in self._equivalent}
        self._run_stage("unit tests that may have changed since they were recorded", unit_tests)
        self._run_stage("other tests", self._reaching(session.items))
        return True

    def _reaching(self, items: list[pytest.Item]) -> list[pytest.Item]:
        """Omit the files that are recorded, and called no function with a remaining mutant."""
        wanted = {slot(*mutant.guard) for mutant in self._remaining.values()}
        omitted = {file for file, entry in self._calls.items() if wanted.isdisjoint(entry.slots)}
        return [item for item in items if _file_of(item) not in omitted]

    def _run_stage(self, title: str, items: list[pytest.Item]) -> None:
        items = [item for item in items if item not in self._started]
        if not items or not self._remaining:
            return
        self._started.update(items)
        for _, in_file in itertools.groupby(items, _file_of):
            self._run_unmutated(list(in_file))
        for number, mutant in list(self._remaining.items()):
            self._run_mutant(number, mutant)
        print(f"{title} ({len(items)}): {len(self._remaining)} mutants remain", flush=True)

    def _run_unmutated(self, items: list[pytest.Item]) -> None:
        while items:
            outcomes = run_forked(self._switch, None, [(item, UNMUTATED_SECONDS) for item in items])
            for item, outcome in zip(items, outcomes, strict=False):
                if outcome.problem:
                    self.failing[item.nodeid] = outcome.problem
                elif outcome.differing:
                    self._unmutated[item] = outcome
            items = items[len(outcomes) :]

    def _run_mutant(self, number: int, mutant: Mutant) -> None:
        candidates = self._candidates(number, mutant)
        while candidates:
            outcomes = run_forked(self._switch, number, self._with_limits(candidates))
            ran, candidates = candidates[: len(outcomes)], candidates[len(outcomes) :]
            self.tried[str(mutant)] += len(ran)
            if outcomes[-1].problem and self._pass_unmutated(tuple(ran)):
                self.detected[str(mutant)] = ran[-1].nodeid
                del self._remaining[number]
                return

    def _candidates(self, number: int, mutant: Mutant) -> list[pytest.Item]:
        """Take the likeliest tests that have not run with the mutant, as far as the CPU time allows."""
        earlier, subject = self._earlier.get(str(mutant)), Path(mutant.guard.path).stem

        def rank(item: pytest.Item) -> tuple[bool, bool, float]:
            return item.nodeid != earlier, subject not in _file_of(item), self._unmutated[item].cpu_seconds

        chosen, seconds = [], 0.0
        for item in sorted((item for item, it in self._unmutated.items() if number in it.differing), key=rank):
            outcome = self._unmutated[item]
            self._unmutated[item] = outcome._replace(differing=outcome.differing - {number})
            if seconds < CPU_SECONDS_PER_STAGE:
                chosen.append(item)
                seconds += outcome.cpu_seconds
        return chosen

    def _with_limits(self, items: Iterable[pytest.Item]) -> list[tuple[pytest.Item, float]]:
        return [(item, max(MIN_HANG_SECONDS, HANG_FACTOR * self._unmutated[item].seconds)) for item in items]

    def _pass_unmutated(self, items: tuple[pytest.Item, ...]) -> bool:
        """Whether the mutant caused the failure, and not the order of the tests or their time limit."""
        if items not in self._passes:
            self._passes[items] = not run_forked(self._switch, None, self._with_limits(items))[-1].problem
        return self._passes[items]


def _file_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]
