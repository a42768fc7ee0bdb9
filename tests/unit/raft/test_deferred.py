"""Which Raft outputs are deferred until the next tick (RF1b)."""

from __future__ import annotations

import pytest

from flyq.raft.deferred import DeferredOutputs
from flyq.raft.machine_types import AppendGroup, NoteCommit, Truncate
from flyq.raft.messages import AppendReply, Message, TimeoutNow


def reply(matched: int, received: int, *, term: int = 1, ok: bool = True, rejoin: bool = False) -> tuple[int, Message]:
    return 2, AppendReply(term, ok, 0, matched, received, 0, 0, rejoin)


def after_first_reply() -> DeferredOutputs:
    outputs = DeferredOutputs()
    assert outputs.filter_messages([reply(5, 5)]) == [reply(5, 5)]
    return outputs


def test_the_response_after_the_fsync_replaces_the_one_before_it() -> None:
    outputs = after_first_reply()
    assert outputs.filter_messages([reply(5, 6)]) == []
    assert outputs.filter_messages([reply(6, 6)]) == [reply(6, 6)]
    assert outputs.take_messages() == []


def test_a_follower_with_a_slow_disk_responds_at_the_tick() -> None:
    outputs = after_first_reply()
    assert outputs.filter_messages([reply(5, 6), reply(5, 7)]) == []
    assert outputs.take_messages() == [reply(5, 7)]
    assert outputs.take_messages() == []


@pytest.mark.parametrize("changed", [reply(5, 5, term=2), reply(5, 5, rejoin=True)])
def test_a_new_term_or_membership_is_reported_at_once(changed: tuple[int, Message]) -> None:
    assert after_first_reply().filter_messages([changed]) == [changed]


@pytest.mark.parametrize("other", [reply(5, 5, ok=False), (2, TimeoutNow(1))])
def test_other_messages_keep_their_order(other: tuple[int, Message]) -> None:
    messages = [reply(5, 6), other, reply(5, 6)]
    assert after_first_reply().filter_messages(messages) == messages


def test_a_new_connection_starts_afresh() -> None:
    outputs = after_first_reply()
    outputs.filter_messages([reply(5, 6)])
    outputs.connection_changed(2)
    assert outputs.take_messages() == []
    assert outputs.filter_messages([reply(5, 6)]) == [reply(5, 6)]


def test_only_appends_overtake_a_hint() -> None:
    outputs, append, truncate = DeferredOutputs(), AppendGroup(2, 0, ()), Truncate(5, 1, 9)
    assert outputs.filter_steps([NoteCommit(1, 0, 1), append, NoteCommit(3, 0, 2)]) == [append]
    assert outputs.take_steps() == [NoteCommit(3, 0, 2)]
    assert outputs.filter_steps([NoteCommit(4, 0, 3), truncate]) == [NoteCommit(4, 0, 3), truncate]
    assert outputs.take_steps() == []
