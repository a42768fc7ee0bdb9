"""Warns, once for each kind, about what the topic will not keep of the input of `flyq produce`."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.cli.common.output import note
from flyq.model.errors import FlyqError
from flyq.model.topic_config import parse_topic_config

_EXPIRY_KEYS = ("cleanup.policy", "retention.ms", "retention.strategy", "share.delay.ms", "message.timestamp.type")


class LoadWarnings:
    """`configs` holds the topic's settings, as far as the user may see them. `number` counts records from 1."""

    def __init__(self, configs: Mapping[str, str]) -> None:
        self._expiry_ms = _expiry_ms(configs)
        self.has_moved_key = False

    def check_timestamp(self, number: int, timestamp: int, now_ms: int) -> None:
        if number == 1 and 10**9 <= timestamp < 10**10:
            note("flyq: warning: the first timestamp is in 1970; timestamps are milliseconds, not seconds")
        if self._expiry_ms is not None and 0 <= timestamp < now_ms - self._expiry_ms:
            self._expiry_ms = None
            note(
                f"flyq: warning: record {number} has the timestamp {timestamp}, which is older than the topic's "
                "retention; such records may be deleted within minutes; to keep them, raise retention.ms before a load"
            )

    def key_moved(self, number: int, old: int, new: int) -> None:
        if not self.has_moved_key:
            self.has_moved_key = True
            note(
                f"flyq: warning: keys change partition: record {number} came from partition {old} and went to {new}; "
                "to prevent that, use --keep-partitions and a topic with as many partitions as the source"
            )


def _expiry_ms(configs: Mapping[str, str]) -> int | None:
    """Return the age of a timestamp at which its record expires, or None if it never does or that is unknown."""
    try:
        config = parse_topic_config({key: configs[key] for key in _EXPIRY_KEYS if key in configs})
    except FlyqError:  # a newer broker or a plugin may allow further values
        return None
    return None if "retention.ms" not in configs or config.uses_append_time else config.expiry_ms
