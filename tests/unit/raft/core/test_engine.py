"""The engine queues proposals, and PySyncObj does no I/O under it."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pysyncobj
import pysyncobj.pickle
import pytest

from flyq.raft.core.engine import Engine
from flyq.raft.journal_format import KIND_COMMAND, KIND_NOOP
from flyq.raft.machine_types import (
    AppendGroup,
    LoadedState,
    RaftConfig,
    Ready,
    Result,
    Role,
    StepDone,
)
from tests.support.clock import ManualClock


def engine(voters: tuple[int, ...] = (0,), boot: LoadedState | None = None, clock: ManualClock | None = None) -> Engine:
    return Engine(RaftConfig(node_id=0, voters=voters), boot or LoadedState(), clock or ManualClock(), lambda: 0.5)


def finish(engine: Engine) -> Ready:
    """Take what is to do, and do the writer's part until there is none."""
    total = Ready()
    while True:
        ready = engine.take_ready()
        total.steps += ready.steps
        total.messages += ready.messages
        total.outcomes += ready.outcomes
        total.commit = ready.commit
        if not ready.steps:
            return total
        engine.handle(StepDone(ready.steps[-1].seq, ready.steps[-1].generation))


def leading() -> Engine:
    node = engine()
    node.tick()
    finish(node)
    assert node.machine.role is Role.LEADER
    return node


def test_proposals_pass_the_librarys_queue_in_order() -> None:
    node = leading()
    for ticket in range(5):
        node.propose(ticket, KIND_COMMAND, b"%d" % ticket, 10**18)
    node.propose(5, KIND_NOOP, b"", 10**18)
    node.tick()
    done = finish(node)
    groups = [step for step in done.steps if isinstance(step, AppendGroup)]
    assert [[(e.kind, e.command) for e in group.entries] for group in groups] == [
        [(KIND_COMMAND, b"%d" % n) for n in range(5)] + [(KIND_NOOP, b"")]
    ]
    assert [(o.ticket, o.result, o.index) for o in done.outcomes] == [(n, Result.COMMITTED, n + 2) for n in range(6)]


@pytest.fixture
def no_pickle(monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(*args: Any, **kwargs: Any) -> Any:
        pytest.fail("the library pickled")

    for name in ("loads", "dumps", "load", "dump", "to_bytes"):
        if hasattr(pysyncobj.pickle, name):
            monkeypatch.setattr(pysyncobj.pickle, name, forbidden)


@pytest.mark.usefixtures("no_pickle")
def test_nothing_pickles_listens_dials_or_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run proposals, ticks and messages while watching the library's calls to the outside."""
    import socket
    import threading

    def watched_call(what: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: pytest.fail(f"the library used {what}")

    with monkeypatch.context() as patch:  # undone before pytest reports the result, which may open files
        patch.setattr(socket, "socket", watched_call("a socket"))
        patch.setattr(socket, "getaddrinfo", watched_call("DNS"))
        patch.setattr(threading.Thread, "start", watched_call("a thread"))
        patch.setattr(os, "pipe", watched_call("a pipe"))
        patch.setattr(os, "fork", watched_call("fork"))
        patch.setattr("builtins.open", watched_call("a file"))
        node = leading()
        for ticket in range(10):
            node.propose(ticket, KIND_COMMAND, b"\x80\x04\x95garbage.", 10**18)
        for _ in range(10):
            node.tick()
            finish(node)
    assert node.machine.commit == 11


def test_other_users_of_the_library_keep_their_journal() -> None:
    from pysyncobj import syncobj
    from pysyncobj.journal import MemoryJournal

    assert isinstance(syncobj.createJournal(None), MemoryJournal)
