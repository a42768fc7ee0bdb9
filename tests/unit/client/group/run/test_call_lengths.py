"""One thread is enough only after many calls of which nearly all were short."""

import pytest

from flyq.client.group.run.call_lengths import SHORT_SECONDS, CallLengths


def after(short, long, lengths=None):
    lengths = lengths or CallLengths()
    for seconds in [0.0] * short + [SHORT_SECONDS] * long:
        lengths.add(seconds)
    return lengths


@pytest.mark.parametrize(
    ("short", "long", "are_short"), [(0, 0, False), (31, 0, False), (31, 1, True), (40, 2, False), (990, 10, True)]
)
def test_the_first_decision(short, long, are_short):
    assert after(short, long).are_short() == are_short


@pytest.mark.parametrize(("long", "are_short"), [(0, True), (1, True), (2, False)])
def test_earlier_short_calls_do_not_outweigh_new_long_ones(long, are_short):
    assert (lengths := after(10_000, 0)).are_short()
    assert after(0, long, lengths).are_short() == are_short


def test_a_blocked_thread_ends_the_decision():
    (lengths := after(10_000, 0)).note_blocked()
    assert not lengths.are_short()
