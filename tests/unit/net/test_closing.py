"""Every event in every state of a closing connection, and the rules that keep writes from being lost or repeated."""

from __future__ import annotations

import itertools

import pytest

from flyq.model.limits import LINGER_TIMEOUT_MS
from flyq.net.closing import Action, Event, State, keeps_lingering, transition

STATES = {
    "O": State.OPEN, "C": State.CLOSED,
    "SD": State.STOPPING_DRAINING, "S": State.STOPPING, "SE": State.STOPPING_AT_EOF,
    "FD": State.FAILING_DRAINING, "F": State.FAILING, "FE": State.FAILING_AT_EOF,
    "LD": State.LINGERING_DRAINING, "L": State.LINGERING, "LE": State.LINGERING_AT_EOF,
}  # fmt: skip
ACTIONS = {
    "u": Action.UNTHROTTLE, "i": Action.DISCARD_INPUT, "d": Action.DROP_QUEUED, "k": Action.KEEP_ONLY_ACKS0,
    "s": Action.START_QUEUED, "r": Action.REPORT, "l": Action.LINGER, "c": Action.CLOSE,
}  # fmt: skip
EXPECTED = """
                       O       SD      S      SE     FD      F      FE     LD      L      LE     C
STOP                   S:ui    SD:u    S:u    SE:u   FD:u    F:u    FE:u   LD:u    L:u    LE:u   C:u
STOP_AND_DRAIN         SD:u    SD:u    S:u    SE:u   FD:u    F:u    FE:u   LD:u    L:u    LE:u   C:u
REFUSE                 S:uid   S:uid   S:ud   SE:ud  F:uid   F:ud   FE:ud  L:uid   L:ud   LE:ud  C:ud
FAIL                   F:uid   F:uid   F:ud   FE:ud  F:uid   F:ud   FE:ud  L:uid   L:ud   LE:ud  C:ud
FAIL_AND_DRAIN         FD:uk   FD:uk   F:uk   FE:uk  FD:uk   F:uk   FE:uk  LD:uk   L:uk   LE:uk  C:uk
EOF                    SE:i    SE:i    SE     SE     FE:i    FE     FE     LE:i    LE     LE     C
FINISHED               O       LD:l    C:c    C:c    LD:l    C:rc   C:rc   LD      L      C:c    C
FINISHED_AFTER_WRITES  O       LD:l    L:l    C:c    LD:l    L:rl   C:rc   LD      L      C:c    C
LINGER_ENDED           O       SD      S      SE     FD      F      FE     C:ic    C:c    C:c    C
LOST                   C:uiks  C:uiks  C:uks  C:uks  C:uiks  C:uks  C:uks  C:uiks  C:uks  C:uks  C:uks
"""
"""Each cell has the next state and its actions."""
TRANSITIONS = [(state, event, *transition(state, event)) for state, event in itertools.product(State, Event)]


@pytest.mark.parametrize("event", Event)
def test_the_event_in_every_state(event: Event) -> None:
    columns, *rows = map(str.split, EXPECTED.strip().splitlines())
    (cells,) = (row[1:] for row in rows if row[0] == event.name)
    expected = {}
    for column, cell in zip(columns, cells, strict=True):
        after, _, actions = cell.partition(":")
        expected[STATES[column]] = STATES[after], tuple(ACTIONS[letter] for letter in actions)
    assert {state: transition(state, event) for state in State} == expected


def test_input_and_output_never_resume() -> None:
    for state, event, after, _ in TRANSITIONS:
        assert all(new.value >= old.value for old, new in zip(state.value, after.value, strict=True)), (state, event)


def test_a_write_in_flight_gets_its_response_unless_the_socket_is_lost() -> None:
    events = {event for state, event, after, _ in TRANSITIONS if state.can_send and not after.can_send}
    assert events == {Event.FINISHED, Event.FINISHED_AFTER_WRITES, Event.LOST}
    assert not any(state.is_finished(0, 1, 1) or state.is_finished(1, 0, 0) for state in State)


def test_a_failed_connection_does_not_wait_for_a_fetch() -> None:
    assert State.FAILING.is_finished(0, 1, 0) and not State.STOPPING.is_finished(0, 1, 0)


def test_only_an_error_drops_unacknowledged_writes() -> None:
    events = {event for _, event, _, actions in TRANSITIONS if Action.DROP_QUEUED in actions}
    assert events == {Event.FAIL, Event.REFUSE}


def test_every_state_is_reachable_and_closes_without_the_client() -> None:
    assert {after for state, _, after, _ in TRANSITIONS if after is not state} == set(State) - {State.OPEN}
    for first, finished in itertools.product(State, (Event.FINISHED, Event.FINISHED_AFTER_WRITES)):
        state = first
        for event in (Event.STOP, finished, Event.LINGER_ENDED):
            state = transition(state, event).state
        assert state is State.CLOSED, first


def test_lingering_is_extended_for_a_limited_time_while_writes_arrive() -> None:
    timeout = LINGER_TIMEOUT_MS / 1000
    assert keeps_lingering(State.LINGERING_DRAINING, timeout, 0)
    assert not keeps_lingering(State.LINGERING_DRAINING, timeout, timeout)
    assert not keeps_lingering(State.LINGERING_DRAINING, 4 * timeout, 0)
    assert not keeps_lingering(State.LINGERING, timeout, 0)
