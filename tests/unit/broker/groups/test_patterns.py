"""Subscription patterns."""

from __future__ import annotations

import json

import pytest

from flyq.broker.groups import pattern_worker
from flyq.broker.groups.patterns import TopicPatterns
from flyq.model.errors import BrokerBusy, InvalidPattern


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [("a", ["a"]), (r"\Qa.b\E", ["a.b"]), (r"(?<x>a)[[:digit:]]b\z", ["a1b"]), ("(^a$)|(^a1.*)", ["a", "a1b"])],
)
def test_re2_syntax_matches_whole_names(pattern: str, matches: list[str]) -> None:
    assert json.loads(pattern_worker.match(json.dumps([pattern, ["a", "a.b", "a1b"]]).encode())) == matches


async def test_slow_pattern_is_refused_and_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pattern_worker, "MATCH_SECONDS", 0.1)
    patterns, topics = TopicPatterns(), ("a" * 200,)
    with pytest.raises(BrokerBusy):
        await patterns.match(b"(a+)+b", topics, 0)
    for timeout in (60, 0):
        with pytest.raises(InvalidPattern, match="took longer"):
            await patterns.match(b"(a+)+b", topics, timeout)
