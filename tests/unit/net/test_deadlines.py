"""Deadlines for slow peers, each tested just before and just after it expires."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.model import limits
from flyq.model.errors import BrokerBusy, RequestTimedOut
from flyq.net.deadlines import Deadlines

TIMEOUT = 7.0


def timeout_error(deadlines: Deadlines, now: float, last_received: float = 100.0, is_reading: bool = True) -> Any:
    return deadlines.timeout_error(now, last_received, is_reading, TIMEOUT)


@pytest.fixture
def deadlines() -> Deadlines:
    """Of a peer that has sent a frame."""
    deadlines = Deadlines(100.0)
    deadlines.has_first_frame = True
    return deadlines


def test_an_idle_peer_has_no_deadline(deadlines: Deadlines) -> None:
    assert timeout_error(deadlines, 1e9) is None
    assert not deadlines.is_stuck(1e9)


def test_the_first_frame() -> None:
    deadlines = Deadlines(100.0)
    assert timeout_error(deadlines, 100 + limits.HELLO_TIMEOUT_MS / 1000) is None
    assert isinstance(timeout_error(deadlines, 101 + limits.HELLO_TIMEOUT_MS / 1000), RequestTimedOut)


def test_a_frame_has_a_stall_timeout_and_a_total_timeout(deadlines: Deadlines) -> None:
    deadlines.frame_started_at = 100.0
    assert timeout_error(deadlines, 100 + TIMEOUT) is None
    assert "the rest of a frame" in timeout_error(deadlines, 101 + TIMEOUT).message
    assert timeout_error(deadlines, 101 + TIMEOUT, is_reading=False) is None, "who is not read cannot send"
    end = 100 + limits.FRAME_TIMEOUT_MS / 1000
    assert timeout_error(deadlines, end, last_received=end) is None
    assert "too long" in timeout_error(deadlines, end + 1, last_received=end).message


def test_a_peer_waiting_for_memory_is_not_slow_but_times_out(deadlines: Deadlines) -> None:
    deadlines.frame_started_at, deadlines.memory_wait_since = 10.0, 100.0
    end = 100 + limits.MEMORY_TIMEOUT_MS / 1000
    assert timeout_error(deadlines, end) is None
    assert isinstance(timeout_error(deadlines, end + 1, is_reading=False), BrokerBusy)
    assert deadlines.timeout_error(end + 1, 100.0, False, TIMEOUT, sends_acks0_writes=True) is None


def test_a_peer_that_reads_no_responses_is_closed_without_an_error_frame(deadlines: Deadlines) -> None:
    deadlines.frame_started_at, deadlines.paused_at = 10.0, 100.0
    end = 100 + 6 * limits.STALL_TIMEOUT_MS / 1000
    assert not deadlines.is_stuck(end)
    assert deadlines.is_stuck(end + 1)
    assert timeout_error(deadlines, end + 1) is None


def test_a_peer_has_one_stall_timeout_to_read_the_error(deadlines: Deadlines) -> None:
    deadlines.frame_started_at, deadlines.closing_since = 10.0, 100.0
    end = 100 + limits.STALL_TIMEOUT_MS / 1000
    assert not deadlines.is_stuck(end)
    assert deadlines.is_stuck(end + 1)
    assert timeout_error(deadlines, end + 1) is None
