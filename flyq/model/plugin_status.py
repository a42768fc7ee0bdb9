"""Records which plugins currently fail for one log, topic or group, so that health checks can report them."""

from __future__ import annotations

import logging
from typing import NamedTuple

_log = logging.getLogger("flyq.plugins")

FAILURE = "plugin_failure"
"""The key in an error's `details` that marks a plugin's failure. Its value names the plugin and the cause, and never
quotes a record."""


class PluginFailure(NamedTuple):
    """`name` is the setting that selected the plugin, and `description` the error's `FAILURE` detail."""

    name: str
    description: str


class PluginStatus:
    """The plugins whose latest call failed, by kind. Any thread may use it."""

    __slots__ = ("_logged", "failures")

    def __init__(self) -> None:
        self.failures: dict[str, PluginFailure] = {}
        self._logged: dict[str, tuple[str, type]] = {}

    def failed(self, kind: str, failure: PluginFailure, cause: BaseException | None = None) -> None:
        """Record a failure. Log it, with the traceback of `cause`, unless the previous one was of the same type."""
        self.failures[kind] = failure
        if self._logged.get(kind) != (logged := (failure.name, type(cause))):
            self._logged[kind] = logged
            _log.warning("%s", failure.description, exc_info=cause, extra={"event": kind.replace("-", "_")})

    def clear(self, kind: str) -> None:
        """Record that the plugin of this kind has worked, or is no longer called."""
        self.failures.pop(kind, None)
