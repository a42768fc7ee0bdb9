"""A question for commands that scripts run without `--yes`. Such a script must finish, even on a terminal."""

from __future__ import annotations

import os
import select
import sys

import click

from flyq.cli.common.options import exit_declined, interruptible
from flyq.cli.common.output import note
from flyq.host.clock import SystemClock
from flyq.host.console.terminal_input import read_line, wait_for_input

ANSWER_SECONDS = 30.0
_ANSWERS = {b"y": True, b"yes": True, b"n": False, b"no": False}
_MAX_ANSWER_BYTES = len(b"yes\n")


def can_ask() -> bool:
    """Return whether a person could see a question and answer it. Reading would suspend a background job."""
    if not all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # not the controlling terminal, so job control does not apply
        return True


def confirm_or_continue(question: str) -> None:
    """Ask if that is possible, and exit if the user declines. Without an answer, return after `ANSWER_SECONDS`."""
    if not can_ask():
        return
    with interruptible():
        answer = _ask(sys.stdin.fileno(), question)
    if answer is None:
        note("\nno answer, so continuing; --yes skips this question")
    elif not answer:
        exit_declined()


def _ask(terminal: int, question: str) -> bool | None:
    clock = SystemClock()
    deadline = clock.monotonic() + ANSWER_SECONDS

    def remaining() -> float:
        return max(0.0, deadline - clock.monotonic())

    while remaining():
        typed_ahead = wait_for_input(terminal, 0)
        click.echo(f"{question} (yes in {remaining():.0f} s without an answer) [y/N]: ", nl=False, err=True)
        pending = wait_for_input(terminal, remaining())
        if pending is None or typed_ahead == 0:
            return None
        # Earlier input that is too long for an answer belongs to a later command. It cannot be put back once read.
        if not pending or (typed_ahead or 0) > _MAX_ANSWER_BYTES or not can_ask():
            note(f"\ncannot read an answer; press Ctrl-C within {remaining():.0f} s to cancel")
            select.select([], [], [], remaining())
            return None
        reply = read_line(terminal).strip().lower()
        if reply in _ANSWERS:
            return _ANSWERS[reply]
        if not typed_ahead:  # any other reply to the question means no
            return False
    return None
