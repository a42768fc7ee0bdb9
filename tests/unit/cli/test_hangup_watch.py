"""Telling a closed terminal from a request to reload."""

from __future__ import annotations

import pytest

from flyq.cli.hangup_watch import TerminalClosing

SIGNAL, QUIET, LOST, SIGNAL_AND_LOST = (True, True), (False, True), (False, False), (True, False)


@pytest.mark.parametrize(
    ("observations", "has_closed"),
    [
        pytest.param({0: SIGNAL, 1: QUIET, 60: SIGNAL}, False, id="reloads"),
        pytest.param({0: SIGNAL_AND_LOST}, True, id="both at once"),
        pytest.param({0: SIGNAL, 1: LOST}, True, id="the shell signals its jobs and then exits"),
        pytest.param({0: LOST, 1: SIGNAL_AND_LOST}, True, id="the shell signals its jobs after the loss"),
        pytest.param({0: SIGNAL, 60: SIGNAL_AND_LOST}, True, id="closed long after a reload"),
        pytest.param({0: SIGNAL, 60: LOST}, False, id="disowned after a reload"),
        pytest.param({0: LOST, 59: LOST, 60: SIGNAL_AND_LOST}, False, id="reloaded after being disowned"),
    ],
)
def test_only_a_signal_near_the_loss_of_the_terminal_stops_a_broker(observations: dict, has_closed: bool) -> None:
    closing = TerminalClosing()
    *earlier, last = (
        closing.observe(now, is_signalled=is_signalled, has_terminal=has_terminal)
        for now, (is_signalled, has_terminal) in observations.items()
    )
    assert (any(earlier), last) == (False, has_closed)
