"""The list of guards is current, and the campaign's mutants do what their names say."""

import importlib
import sys

import pytest

from tests.runners.guards.catalogue import GUARDS
from tests.runners.guards.clauses import Guard, Switch

pytestmark = pytest.mark.interpreted

SOURCE = """
class Base:
    def limit(self):
        return 9

class Log(Base):
    @property
    def end(self):
        return min(self.stored, super().limit(), 100)

def may_delete(age, is_closed, is_forced) -> bool:
    return not is_closed and (0 < age < 10 or is_forced)

def first(values, default):
    if (found := values.get("key")) is not None:
        return found
    return default or 0

def has_large(sizes):
    return any(size > 9 for size in sizes)

def is_complete(parts):
    return all(parts)
"""


def test_every_listed_guard_exists():
    assert all(guard.definition() if guard.is_compiled else guard.function() for guard in GUARDS)


@pytest.fixture
def sample(tmp_path, monkeypatch):
    (tmp_path / "guard_sample.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("guard_sample")
    del sys.modules["guard_sample"]


def results(name, call):
    """Return the unmutated result, and that of each mutant which is noted as differing."""
    switch = Switch()
    switch.instrument(Guard("guard_sample.py", name))
    found = {"": call()}
    for number in sorted(switch.differing):
        switch.active = number
        found[switch.mutants[number].change] = call()
    return found


@pytest.mark.parametrize("guard", [Guard("guard_sample.py", "Log.limit"), Guard("guard_moved.py", "first")])
def test_a_guard_that_has_moved_is_reported(sample, guard):
    with pytest.raises(LookupError, match="correct tests/runners/guards"):
        guard.function()


def test_each_operand_is_removed_alone(sample):
    assert results("may_delete", lambda: sample.may_delete(20, False, False)) == {
        "": False,
        "`0 < age < 10 or is_forced` is True": True,
        "`age < 10` is True": True,
    }


def test_a_forced_condition_keeps_its_assignment(sample):
    assert results("first", lambda: sample.first({}, 5)) == {
        "": 5,
        "`(found := values.get('key')) is not None` is True": None,
    }


def test_each_bound_of_a_minimum_is_omitted(sample):
    log = sample.Log()
    log.stored = 50
    assert results("Log.end", lambda: log.end) == {"": 9, "`super().limit()` is omitted from min": 50}


@pytest.mark.parametrize(
    ("sizes", "original", "mutated"), [([1, 10], True, False), ([10, 1], True, False), ([], False, True)]
)
def test_any_is_replaced_by_all(sample, sizes, original, mutated):
    assert results("has_large", lambda: sample.has_large(sizes)) == {
        "": original,
        "`any((size > 9 for size in sizes))` uses all": mutated,
    }


def test_all_is_replaced_by_any(sample):
    assert results("is_complete", lambda: sample.is_complete([1, 0])) == {"": False, "`all(parts)` uses any": True}


def test_equal_values_cannot_detect_the_replacement(sample):
    assert results("has_large", lambda: sample.has_large([1, 2])) == {"": False}


def test_the_original_quantifier_still_ends_early(sample):
    Switch().instrument(Guard("guard_sample.py", "has_large"))
    sizes = iter([1, 10, 2])
    assert sample.has_large(sizes)
    assert list(sizes) == [2]
