"""Refuses the records of `flyq produce` that the topic would silently lose or misapply. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.errors import FlyqError, UsageError
from flyq.model.settings.topic_config import parse_topic_config
from flyq.model.timestamps import SECONDS_END, seconds_problem
from flyq.records.message import Message

_EXPIRY_KEYS = ("cleanup.policy", "retention.ms", "retention.strategy", "share.delay.ms", "message.timestamp.type")


class RecordChecks(NamedTuple):
    """Retention deletes a record from before `oldest_ms`. With `has_other_hash`, a tombstone can miss its key."""

    oldest_ms: int = 0
    has_other_hash: bool = False

    def check(self, message: Message) -> None:
        """Raise `UsageError` with a text that follows the line's number."""
        if self.has_other_hash and message.value is None and message.key is not None:
            raise UsageError(
                "is a tombstone that might miss its key, because another hash has placed the topic's keys; "
                "choose the hash with --partitioner"
            )
        if type(timestamp := message.timestamp) is not int:
            return
        if timestamp < SECONDS_END and (problem := seconds_problem(timestamp)):
            raise UsageError(f"is refused: {problem}, or pass --new-timestamps")
        if 0 <= timestamp < self.oldest_ms:
            raise UsageError(
                f"has the timestamp {timestamp}, which is older than the topic's retention, so it could be deleted "
                "within minutes; raise retention.ms, or pass --new-timestamps or --allow-expired"
            )


def oldest_retained_ms(configs: Mapping[str, str], now_ms: int) -> int:
    """Return the oldest timestamp that a topic with these settings keeps, or 0 if it keeps all or that is unknown."""
    try:
        config = parse_topic_config({key: configs[key] for key in _EXPIRY_KEYS if key in configs})
    except FlyqError:  # a newer broker or a plugin may allow further values
        return 0
    if "retention.ms" not in configs or config.uses_append_time or config.expiry_ms is None:
        return 0
    return now_ms - config.expiry_ms
