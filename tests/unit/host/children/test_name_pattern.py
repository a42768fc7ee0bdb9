"""Python patterns for topic and group names."""

from __future__ import annotations

import re

import pytest

from flyq.host.children.name_pattern import NamePattern
from flyq.host.children.pattern_worker import PatternProcess

LONG = "warehouse-inventory-reconciliation-changelog"


@pytest.mark.filterwarnings("ignore:Possible nested set")
@pytest.mark.parametrize(
    ("text", "flags"),
    [("a.*", 0), (r"(a|b)+\d?", re.I), (r"(\w)+", 0), ("(a)+b{,2}", 0), ("(a) + b", re.X), ("([[:alpha:]])+", 0)],
)
def test_results_are_those_of_re(text, flags) -> None:
    names, pattern = ["a", "A1", "ab", "aab", "a]", "a.b", "é", "a\n"], re.compile(text, flags)
    assert NamePattern(pattern).select(names) == list(filter(pattern.fullmatch, names))


def test_re2_replaces_backtracking() -> None:
    pattern = NamePattern(re.compile(r"([a-z]+-?)+\.events|warehouse.*"))
    assert not pattern.needs_helper_process
    assert pattern.select([LONG, "x" * 249, "shop.events"]) == [LONG, "shop.events"]


def test_slow_name_is_skipped_once(caplog) -> None:
    pattern = NamePattern(re.compile(r"(?!x)([a-z]+[._-]?)+\.events"))
    for _ in range(2):
        assert pattern.select([LONG, "shop.events", "x.events"]) == ["shop.events"]
    assert [LONG in message for message in caplog.messages] == [True]


def test_pattern_works_without_a_helper(monkeypatch, caplog) -> None:
    def fail(*_):
        raise FileNotFoundError

    monkeypatch.setattr(PatternProcess, "match", fail)
    assert NamePattern(re.compile("(?!b)(.)+")).select(["a", "b"]) == ["a"]
    assert "without a time limit" in caplog.text
