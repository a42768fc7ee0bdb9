"""Each schedule of voter changes passes, and fails without the rule that it is about."""

from __future__ import annotations

import pytest

from tests.sim.raft.mutants import hunt
from tests.sim.raft.voter_mutants import BY_SCHEDULE, SCHEDULED

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("schedule", BY_SCHEDULE)
def test_a_schedule_violates_nothing(schedule):
    checker = schedule().checker  # raises `Violation`
    assert checker.acknowledged
    assert checker.acknowledged == {index: checker.committed[index][2] for index in checker.acknowledged}


@pytest.mark.parametrize("name", SCHEDULED)
def test_a_schedule_detects_its_mutant(name):
    assert hunt(name, 0, 1) is not None
