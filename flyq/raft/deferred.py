"""Defers the Raft outputs that nothing waits for, so that newer ones can replace them (RF1b). No I/O.

Each output wakes another thread or process, which costs more than the rest of an entry's handling. The outputs are
messages and steps (disk writes). A commit hint is a step that saves the commit index without an fsync. To the Raft
machine, a deferred output looks like a slow write or message, and a replaced one like a lost hint or message.
"""

from __future__ import annotations

from collections.abc import Iterable

from flyq.raft.machine_types import AppendGroup, NoteCommit, Step
from flyq.raft.messages import AppendReply, Message


class DeferredOutputs:
    """Filters a node's steps and messages. The caller must call `take_steps` and `take_messages` at every tick."""

    def __init__(self) -> None:
        self._hint: NoteCommit | None = None
        self._replies: dict[int, AppendReply] = {}
        self._reported: dict[int, tuple[int, int, bool]] = {}
        """By peer: the term, `matched` and `rejoin` of the last message, if that was a successful `AppendReply`."""

    def filter_steps(self, steps: Iterable[Step]) -> list[Step]:
        """Return the steps to write now. A commit hint is deferred; only appends may overtake it."""
        urgent: list[Step] = []
        for step in steps:
            if isinstance(step, NoteCommit):
                self._hint = step
            else:
                urgent += [step] if isinstance(step, AppendGroup) else [*self.take_steps(), step]
        return urgent

    def filter_messages(self, messages: Iterable[tuple[int, Message]]) -> list[tuple[int, Message]]:
        """Return the messages to send now. A response that reports no new durable entry is deferred.

        Successful responses are cumulative, so each replaces the one before it.
        """
        urgent: list[tuple[int, Message]] = []
        for peer, message in messages:
            deferred, reported = self._replies.pop(peer, None), self._reported.pop(peer, None)
            if isinstance(message, AppendReply) and message.ok:
                self._reported[peer] = message.term, message.matched, message.rejoin
                if self._reported[peer] == reported:
                    self._replies[peer] = message
                    continue
            elif deferred is not None:
                urgent.append((peer, deferred))
            urgent.append((peer, message))
        return urgent

    def take_steps(self) -> list[Step]:
        """Return the deferred steps."""
        hint, self._hint = self._hint, None
        return [] if hint is None else [hint]

    def take_messages(self) -> list[tuple[int, Message]]:
        """Return the deferred messages."""
        replies, self._replies = self._replies, {}
        return list(replies.items())

    def connection_changed(self, peer: int) -> None:
        """Drop the peer's deferred response. The first one on a new connection is not deferred."""
        self._replies.pop(peer, None)
        self._reported.pop(peer, None)
