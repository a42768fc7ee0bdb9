"""Transitional import path of `flyq.model.messages`."""

from flyq._aliases import ALIASES, forward_released_names

_DATA = ("authenticate", "core", "group", "log", "lookup", "offset", "producer")
_ADMIN = ("broker", "cluster", "compaction", "history", "index", "security")
ALIASES.update({f"{__name__}.{name}": f"flyq.model.messages.{name}" for name in _DATA + _ADMIN})

forward_released_names(__name__)
