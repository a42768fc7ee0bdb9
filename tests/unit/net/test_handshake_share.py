"""TLS handshakes take more of the event loop's time only while other work leaves it idle."""

from __future__ import annotations

import pytest

from flyq.net.handshake_share import HandshakeShare

COST = 0.005


def shares(*phases: tuple[float, float]) -> list[float]:
    """Return the share at the end of each phase, which has a pause without handshakes and then a load for a second."""
    share, now, cpu, found = HandshakeShare(), 0.0, 0.0, []
    for pause, load in phases:
        now += pause
        end, gap = now + 1, share.gap(now, cpu, COST)
        assert not pause or COST / gap == pytest.approx(0.2)
        while now < end:
            now, cpu = now + gap, cpu + COST + load * gap
            gap = share.gap(now, cpu, COST)
        found.append(COST / gap)
    return found


def test_the_share_follows_the_other_load() -> None:
    assert shares((0, 0), (0, 0.8), (0, 0.45), (0, 0.1)) == pytest.approx([0.5, 0.2, 0.35, 0.5])


def test_a_storm_begins_with_the_small_share() -> None:
    assert shares((60, 0), (60, 0)) == pytest.approx([0.5, 0.5])
