"""Transfers progress on a link of any rate (U13)."""

import pytest

from flyq.host.remote_store.transfer_window import TransferWindow
from flyq.model.limits import KIB, MIB


def simulate(window, rate, size, wanted, seconds, now=0):
    """`wanted` transfers share the link equally. Return the bytes that arrived, and the most transfers at a time."""
    remaining, arrived, most = {}, 0, 0
    for tick in range(now, now + seconds):
        while len(remaining) < wanted and window.has_room(size):
            remaining[object(), window.start(size, tick)] = size
        most, share = max(most, len(remaining)), rate / len(remaining)
        for key in list(remaining):
            transfer = key[1]
            remaining[key] -= share
            if remaining[key] <= 0:
                window.succeeded(transfer, tick + 1)
                arrived += size
            elif tick + 1 - transfer.began >= transfer.seconds:
                window.failed(transfer, tick + 1)
            else:
                continue
            window.end(transfer)
            del remaining[key]
    for _, transfer in remaining:
        window.end(transfer)
    return arrived, most


@pytest.mark.parametrize("was_fast", [False, True])
@pytest.mark.parametrize("rate", [32 * KIB, 125_000, 1_250_000])
@pytest.mark.parametrize(("size", "wanted"), [(MIB, 64), (16 * MIB, 3)])
def test_a_slow_link_is_used(rate, size, wanted, was_fast):
    window, seconds = TransferWindow(30), max(400, 20 * size // rate)
    if was_fast:
        assert simulate(window, 200 * MIB, size, wanted, 5)[1] == wanted
    assert simulate(window, rate, size, wanted, seconds, 5)[0] > 0.75 * rate * seconds
    assert simulate(window, 200 * MIB, size, wanted, 5, seconds + 5)[1] == wanted


def test_a_transfer_that_hangs_has_a_deadline_and_does_not_slow_the_others():
    window = TransferWindow(30)
    hung = window.start(MIB, 0)
    simulate(window, 200 * MIB, MIB, 64, 30)
    window.failed(hung, 30)
    assert hung.seconds == 30 and window.has_room(63 * MIB)


def test_a_deadline_stops_growing_at_the_slowest_supported_rate():
    window = TransferWindow(30)
    hung = window.start(MIB, 0)
    window.failed(hung, 1_000)
    assert window.start(MIB, 1_000).seconds == MIB / (16 * KIB)


def test_a_quick_failure_says_nothing_about_the_rate():
    window = TransferWindow(30)
    refused = window.start(MIB, 0)
    window.failed(refused, 10)
    assert window.has_room(7 * MIB)


def test_a_quick_transfer_does_not_shrink_the_window():
    window = TransferWindow(30)
    window.succeeded(window.start(100 * KIB, 0), 1)
    assert window.has_room(7 * MIB)
