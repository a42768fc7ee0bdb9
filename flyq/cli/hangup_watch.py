"""Decide whether a broker's SIGHUP asks for a reload, or comes from its closed terminal and must stop it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from flyq.host.console.hangup import Hangups, has_terminal

_log = logging.getLogger("flyq.broker")

WINDOW_SECONDS = 5.0
_POLL_SECONDS = 0.5


class TerminalClosing:
    """Recognizes a closing terminal: SIGHUP and the terminal's loss, in either order, within `WINDOW_SECONDS`.

    The signal alone is a reload. The loss alone means that the shell has let the job continue, as after `disown`.
    """

    def __init__(self) -> None:
        self._signalled_at: float | None = None
        self._lost_at: float | None = None

    def observe(self, now: float, *, is_signalled: bool, has_terminal: bool) -> bool:
        """Record an observation, and return whether the terminal has closed on this process."""
        if is_signalled:
            self._signalled_at = now
        if not has_terminal and self._lost_at is None:
            self._lost_at = now
        if self._signalled_at is None or self._lost_at is None:
            return False
        return abs(self._signalled_at - self._lost_at) <= WINDOW_SECONDS


async def watch_hangups(
    hangups: Hangups, reload: Callable[[], Awaitable[None]] | None, stop: Callable[[], None]
) -> None:
    """Call `reload` for each SIGHUP, including one that came earlier, until cancelled or until `stop` is called.

    `stop` is called when the terminal closes or, without `reload`, on any SIGHUP. It is never called under `nohup`.
    """
    loop, signalled, closing = asyncio.get_running_loop(), asyncio.Event(), TerminalClosing()
    ends_with_terminal = hangups.had_terminal and not hangups.was_ignored
    hangups.listener = partial(loop.call_soon_threadsafe, signalled.set)
    try:
        while True:
            signalled.clear()
            if is_signalled := hangups.is_pending:
                hangups.is_pending = False
            if ends_with_terminal and closing.observe(
                loop.time(), is_signalled=is_signalled, has_terminal=has_terminal()
            ):
                _log.info("stopping, because the terminal has closed")
                break
            if is_signalled and reload is not None:
                await reload()
            elif is_signalled and not hangups.was_ignored:
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS if ends_with_terminal else None):
                    await signalled.wait()
    finally:
        hangups.listener = None
    stop()
