"""Proposes metadata commands to Raft in the background (R6).

Callers get no result. They watch the metadata, and propose a command again if it has not taken effect.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.machine import Outcome
from flyq.model.errors import FlyqError
from flyq.raft.interfaces import Applied

_log = logging.getLogger("flyq.broker")

MAX_IN_FLIGHT = 256
"""The limit on proposals in flight. Further ones are dropped; their callers propose them again."""


class Proposals:
    """A callable that runs `propose` for a command in a background task. Call it on the event loop."""

    def __init__(self, propose: Callable[[bytes], Awaitable[Applied]]) -> None:
        self._propose = propose
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopped = False
        self.dropped = 0

    def __call__(self, command: Command) -> None:
        if self._stopped:
            return
        if len(self._tasks) >= MAX_IN_FLIGHT:
            self.dropped += 1
            return
        task = asyncio.get_running_loop().create_task(self._run(command), name="flyq-proposal")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    async def stop(self) -> None:
        """Stop waiting for the proposals in flight, and ignore new ones."""
        self._stopped = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, command: Command) -> None:
        name = type(command).__name__
        try:
            outcome: Any = (await self._propose(encode_command(command))).result
        except FlyqError as error:
            _log.debug("%s was not confirmed: %s", name, error.message)
            return
        if isinstance(outcome, Outcome) and not outcome.reply.ok:
            _log.debug("%s was refused: %s", name, outcome.reply.message)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a proposal failed", "exception": task.exception(), "task": task}
            )
