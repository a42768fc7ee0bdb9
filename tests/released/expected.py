"""Reads `expected_failures.toml`, and compares it with the results of a run."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec

FILE = Path(__file__).with_name("expected_failures.toml")


class ExpectedFailure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tests that assert a wrong result. `FILE` describes the fields."""

    releases: tuple[str, ...]
    tests: tuple[str, ...]
    fails_with: str
    corrected: str

    def problem(self, error: str | None) -> str | None:
        """Say how a test's error, or None if it passed, contradicts this entry."""
        if error is None:
            return f"The test passes; remove it from {FILE.name}."
        if self.fails_with not in error:
            return f"{FILE.name} expects a failure with {self.fails_with!r}, but the test fails in another way."
        return None


def read(text: str) -> list[ExpectedFailure]:
    return msgspec.toml.decode(text, type=dict[str, list[ExpectedFailure]]).get("failure", [])


def by_test(entries: Iterable[ExpectedFailure], release: str) -> dict[str, ExpectedFailure]:
    return {test: entry for entry in entries if release in entry.releases for test in entry.tests}
