"""Proposes one command of offset commits. This is a coroutine, which the compiled `commit_driver.py` cannot have."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.machine import Outcome
from flyq.model.errors import FlyqError, OutcomeUnknown
from flyq.raft.interfaces import Applied

NOT_CONFIRMED = "the commit was not confirmed in time; commit again, with the same epoch and seq"


async def propose_commits(
    propose: Callable[[bytes], Awaitable[Applied]], command: Command, on_end: Callable[[Any], None]
) -> None:
    """Call `on_end` with the `results` of the command's reply, or with a `FlyqError`."""
    try:
        outcome = (await propose(encode_command(command))).result
        if not isinstance(outcome, Outcome):
            raise OutcomeUnknown(NOT_CONFIRMED)
        results = outcome.reply.unwrap()["results"]
    except FlyqError as error:
        results = error
    on_end(results)
