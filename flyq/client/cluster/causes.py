"""Remembers a client's recent errors, so that a timeout can name its cause."""

from __future__ import annotations

_MAX_AGE_SECONDS = 60.0
"""A waiting call retries more often than this, so an older error is unlikely to be its cause."""


class Causes:
    """The latest error of each subject, an address or an API, that has not worked since.

    Only the event loop writes. Any thread may read, because the dictionary is replaced instead of modified.
    """

    def __init__(self) -> None:
        self._errors: dict[str, tuple[str, float]] = {}

    def failed(self, subject: str, message: str, now: float) -> None:
        others = {key: it for key, it in self._errors.items() if key != subject and now - it[1] < _MAX_AGE_SECONDS}
        self._errors = others | {subject: (message, now)}

    def clear(self, subject: str) -> None:
        if subject in self._errors:
            self._errors = {key: error for key, error in self._errors.items() if key != subject}

    def recent(self, now: float) -> list[str]:
        """Return the messages, newest first."""
        return [message for message, at in reversed(self._errors.values()) if now - at < _MAX_AGE_SECONDS]
