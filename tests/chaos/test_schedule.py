"""Chaos components that need no cluster: schedules, file damage, violation classification and the summary line."""

from __future__ import annotations

import argparse
import itertools
import random
from collections import Counter
from pathlib import Path

import pytest

from tests.chaos import __main__ as command
from tests.chaos.__main__ import again, arguments, last_line, main
from tests.chaos.campaign import ALL, ALWAYS, Outcome
from tests.chaos.damage import HOW, harm
from tests.chaos.field import NoEffect
from tests.chaos.nemesis import schedule
from tests.chaos.workload import EXACT, PROMISES, Promise, judge
from tests.support.history import AnyEvent, Info, Invoke, Ok, Poll
from tests.support.history_check import check

PLAIN, QUICK = PROMISES[1:3]


def test_a_seed_is_one_schedule() -> None:
    first, again_, other = (list(itertools.islice(schedule(seed, sorted(ALL)), 100)) for seed in (7, 7, 8))
    assert first == again_ != other


def test_every_fault_kind_occurs_before_any_repeats() -> None:
    steps = list(itertools.islice(schedule(1, sorted(ALL)), 2 * len(ALL)))
    for turn in (steps[: len(ALL)], steps[len(ALL) :]):
        assert Counter(step.kind for step in turn) == Counter(list(ALL))


def test_enough_fault_kinds_need_no_privileges() -> None:
    assert len(ALWAYS) >= 14


def test_without_kinds_there_is_no_schedule() -> None:
    with pytest.raises(ValueError, match="no kind"):
        next(schedule(1, []))


@pytest.mark.parametrize("how", HOW, ids=lambda how: how.__name__)
def test_damage_changes_the_file(tmp_path: Path, how: object) -> None:
    file = tmp_path / "a.log"
    for seed in range(50):
        file.write_bytes(before := bytes(range(1, 200)))
        harm([file], random.Random(seed), how)  # type: ignore[arg-type]
        assert file.read_bytes() != before


def test_damage_that_changes_nothing_is_not_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.log"
    file.write_bytes(bytes(100))
    with pytest.raises(NoEffect):
        harm([file], random.Random(1), HOW[2])
    with pytest.raises(NoEffect, match="no such file"):
        harm([tmp_path / "b.log"], random.Random(1))


def history(topic: str, *read: str) -> list[AnyEvent]:
    """A history in which a and b were acknowledged, c was not, and a consumer received `read`."""
    sends: list[AnyEvent] = [Invoke(n, "p", topic, value) for n, value in enumerate("abc")]
    return [*sends, Ok(0, 0, 0), Ok(1, 0, 1), Info(2), Poll("r", topic, 0, list(enumerate(read)))]


@pytest.mark.parametrize(
    ("promise", "read", "found"),
    [
        (EXACT, "ab", []),
        (EXACT, "abc", []),
        (EXACT, "a", ["unseen"]),
        (EXACT, "abb", ["duplicate"]),
        (PLAIN, "abb", []),
        (PLAIN, "a", ["unseen"]),
        (QUICK, "a", []),
        (QUICK, "bc", []),
        (QUICK, "ba", ["nonmonotonic-send"]),
        (QUICK, "ax", ["never-written"]),
    ],
)
def test_findings_map_to_the_violated_guarantee(promise: Promise, read: str, found: list[str]) -> None:
    events = history(promise.topic, *read)
    told = judge(promise, check(events), events)
    assert [line.split(": ")[1] for line in told] == found


def test_the_last_line_and_the_command() -> None:
    outcome = Outcome(Counter({"pause": 3, "loss": 1}), 12_345, 60.0, ["lost"])
    assert last_line("chaos", 5, outcome) == (
        "chaos: seed 5, 4 faults of 2 kinds, 12345 acknowledged, 1 violations"
    )  # fmt: skip
    given = arguments().parse_args(["--minutes", "2.5", "--kinds", "pause", "loss"])
    assert again(given, 5) == "make chaos MINUTES=2.5 SEED=5 ARGS='--kinds pause loss'"
    assert again(arguments().parse_args(["corrupt", "--rounds", "7"]), 5) == "make corrupt ROUNDS=7 SEED=5"


@pytest.mark.parametrize(
    ("given", "share", "last"),
    [
        ("chaos --minutes 30", 10, "chaos: seed 5, 6 faults of 2 kinds, 900000 acknowledged, 0 violations"),
        ("corrupt --rounds 60", 20, "corrupt: seed 5, 6 faults of 2 kinds, 900000 acknowledged, 0 violations"),
    ],
)
def test_a_long_run_uses_several_clusters(
    given: str, share: float, last: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seeds = []

    def one(given: argparse.Namespace, seed: int, **_: object) -> Outcome:
        assert share in (given.minutes, given.rounds)
        seeds.append(seed)
        return Outcome(Counter({"pause": 1, "loss": 1}), 300_000, 600.0, ["lost"] if seed == 13 else [])

    monkeypatch.setattr(command, "one", one)
    assert main([*given.split(), "--seed", "5"]) == 0
    assert seeds == [5, 6, 7]
    assert capsys.readouterr().out.splitlines()[-1] == last
    assert main([*given.split(), "--seed", "12"]) == 1
