"""The checks of takeovers and of a sole replica's damaged tail detect each anomaly. No cluster is needed."""

import random

import pytest

from tests.chaos.transactions.sole_tail import Transaction, anomalies, damage_batch
from tests.chaos.transactions.takeover import Checkpoints

HISTORY = [Transaction([b"a"], "aborted"), Transaction([b"c", b"d"], "committed"), Transaction([b"u"], "unknown")]


@pytest.mark.parametrize(
    ("first", "second", "found"),
    [
        ("cd", "cd", []),
        ("cdu", "cdu", []),
        ("acd", "cd", ["aborted-read"]),
        ("acd", "acd", ["aborted-read"]),
        ("cd", "c", ["torn-transaction"]),
        ("c", "c", ["torn-transaction"]),
        ("", "", ["torn-transaction"]),
        ("cdu", "cd", ["torn-transaction"]),
        ("cdd", "cd", ["duplicate"]),
        ("cdx", "cd", ["unexpected-record"]),
    ],
)
def test_anomalies_after_damage(first, second, found):
    read = {number: [letter.encode() for letter in letters] for number, letters in enumerate((first, second))}
    assert [kind for kind, _ in anomalies(HISTORY, read)] == found


def test_damage_starts_in_the_chosen_batch():
    data, kinds = bytes(range(1, 91)), set()
    for seed in range(100):
        after, description = damage_batch(data, 30, 60, random.Random(seed))
        assert after[:30] == data[:30] and after[30:60] != data[30:60]
        kinds.add(description.split()[0])
    assert kinds == {"flipped", "zeroed", "cut"}


@pytest.mark.parametrize(
    ("committed", "first", "second", "resumes", "found"),
    [
        (2, [1, 2], [1, 2], 3, []),
        pytest.param(2, [2], [1, 2], 3, [], id="compacted"),
        pytest.param(1, [1, 2], [1, 2], 3, [], id="a commit with an unknown outcome"),
        (2, [1], [1], 3, ["stale-takeover"]),
        (1, [1, 2], [1], 3, ["stale-takeover"]),
        (2, [1, 2, 2], [1, 2], 3, ["duplicate"]),
        (1, [1, -1], [1], 2, ["aborted-read"]),
    ],
)
def test_what_a_successor_reads(committed, first, second, resumes, found):
    checkpoints = Checkpoints(2)
    checkpoints.committed = committed
    for partition, numbers in enumerate((first, second)):
        for number in numbers:
            checkpoints.read(partition, number)
    assert checkpoints.resume() == resumes
    assert [*checkpoints.anomalies] == found
