"""Reads `expected_failures.toml`, and compares it with the results of a run."""

from __future__ import annotations

import traceback
from pathlib import Path
from typing import NamedTuple

import msgspec

FILE = Path(__file__).with_name("expected_failures.toml")


class Failure(NamedTuple):
    """A test's error, and the lines of its file that are in the traceback."""

    error: str
    lines: list[int]


def describe(error: BaseException, file: Path) -> Failure:
    """Include the tracebacks of the causes, because that of a timeout does not show what the test waited for."""
    lines, cause = [], error
    while cause is not None:
        lines += [frame.lineno for frame in traceback.extract_tb(cause.__traceback__) if Path(frame.filename) == file]
        cause = cause.__cause__
    return Failure("".join(traceback.format_exception_only(error)), lines)


class ExpectedFailure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tests that assert a wrong result. `FILE` describes the fields."""

    tests: tuple[str, ...]
    fails_at: int
    fails_with: str
    corrected: str

    def problem(self, failure: Failure | None) -> str | None:
        """Say how a test's failure, or None if it passed, contradicts this entry."""
        if failure is None:
            return f"The test passes; remove it from {FILE.name}."
        if self.fails_with not in failure.error:
            expectation = f"with {self.fails_with!r}"
        elif self.fails_at not in failure.lines:
            expectation = f"at line {self.fails_at}"
        else:
            return None
        return f"{FILE.name} expects a failure {expectation}, but the test fails in another way."


class Correction(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the cases that a test runs in its own pytest. `FILE` describes the fields."""

    file: str
    replace: dict[str, str]
    corrected: str

    def apply(self, source: str) -> str:
        for old, new in self.replace.items():
            if old not in source:
                raise ValueError(f"{FILE.name} replaces {old!r}, which is not in {self.file}")
            source = source.replace(old, new)
        return source


class Entries(msgspec.Struct, forbid_unknown_fields=True):
    release: str
    max_left_out: int
    failure: list[ExpectedFailure] = []
    correction: list[Correction] = []

    def by_test(self) -> dict[str, ExpectedFailure]:
        return {test: entry for entry in self.failure for test in entry.tests}


def read() -> Entries:
    return msgspec.toml.decode(FILE.read_text(), type=Entries)
