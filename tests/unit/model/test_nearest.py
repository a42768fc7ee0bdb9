"""Suggestions for mistyped names."""

from __future__ import annotations

from flyq.model.nearest import did_you_mean


def test_the_nearest_name_is_suggested() -> None:
    assert did_you_mean("retention.m", ["segment.bytes", "retention.ms"]) == "; did you mean 'retention.ms'?"


def test_without_a_near_one_all_are_listed() -> None:
    assert did_you_mean("xyz", ["beta", "alpha"]) == "; choose from alpha, beta"


def test_no_candidates_give_no_suggestion() -> None:
    assert did_you_mean("xyz", []) == ""
