"""The refusals that a topic's metadata predicts, and whether a record or its destination has caused a refusal."""

from __future__ import annotations

from flyq.client.cluster.metadata import TopicView
from flyq.model import errors
from flyq.model.errors import FlyqError
from flyq.model.plugin_status import FAILURE

TOPIC_ERRORS = (errors.InternalTopic, errors.InvalidName, errors.UnknownTopic)
"""Errors that every record for the same topic gets."""
CONTENT_ERRORS = (
    errors.InvalidBatch,
    errors.InvalidRecord,
    errors.KeyRequired,
    errors.RecordTooLarge,
    errors.RejectedByValidator,
    errors.UnknownPartition,
    errors.UsageError,
)
"""Errors that a record itself may cause."""
RULE_ERRORS = (errors.InvalidBatch, errors.KeyRequired, errors.NotAuthorized)
PREDICTED_ERRORS = (*RULE_ERRORS, errors.RecordTooLarge, errors.UsageError)
"""Those that come from cached metadata, so that newer metadata may resolve them."""

DESTINATION = "destination"
"""The detail that names the topic in an error that every record for that topic would get."""

_CLOCK_MARGIN_MS = 5_000
"""The broker's time is known only roughly, so it decides about a timestamp that is this close to a limit."""


def check_rules(view: TopicView, key: object, timestamp: int, now_ms: int) -> None:
    """Raise the error that a broker would respond with, because of the permission, the key or the timestamp."""
    if not view.may_write:
        message = f"this client may not write topic {view.name}"
        raise errors.NotAuthorized(message, {"operation": "write", "kind": "topic", DESTINATION: view.name})
    if view.needs_key and key is None:
        raise errors.KeyRequired(f"the record has no key; topic {view.name} is compacted, and so requires keys")
    if view.timestamp_range is None or timestamp < 0:
        return
    oldest, newest = (limit + now_ms - view.received_ms for limit in view.timestamp_range)
    if not oldest - _CLOCK_MARGIN_MS <= timestamp <= newest + _CLOCK_MARGIN_MS:
        side = "before" if timestamp < oldest else "after"
        raise errors.InvalidBatch(
            f"the record has timestamp {timestamp}, which is further {side} the broker's time than "
            f"message.timestamp.{side}.max.ms of topic {view.name} allows",
            {"timestamps": [0]},
        )


def is_refusal(error: FlyqError) -> bool:
    """Whether the record or its destination has caused the error, so that waiting would not help."""
    return isinstance(error, CONTENT_ERRORS) or is_about_destination(error)


def is_about_destination(error: FlyqError) -> bool:
    """Whether the topic is missing, the client may not write it, or its validator is broken."""
    is_marked = DESTINATION in error.details or FAILURE in error.details
    return is_marked or isinstance(error, (*TOPIC_ERRORS, errors.NotAuthorized))


def for_destination(error: FlyqError, topic: str) -> FlyqError:
    """Mark the error of a send, which a run could otherwise not tell from that of any other call."""
    marked = type(error)(error.message, error.details | {DESTINATION: topic})
    marked.__cause__ = error.__cause__
    return marked
