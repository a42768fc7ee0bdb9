"""Keeps the internal clients, which poll brokers that are down, out of the application's log."""

from __future__ import annotations

from typing import Any

from flyq.client.events import Notifier


class SilentNotifier(Notifier):
    def emit(self, kind: str, message: str, *, quiet: bool = False, **facts: Any) -> None:
        pass
