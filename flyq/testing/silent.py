"""Discards the events of the test helpers' clients, which would log a warning for each broker that is down."""

from __future__ import annotations

from typing import Any

from flyq.client.events import Notifier


class SilentNotifier(Notifier):
    def emit(self, kind: str, message: str, *, quiet: bool = False, **facts: Any) -> None:
        pass
