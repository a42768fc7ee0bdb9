"""What the backend checks and looks up with `OUTBOX`. All of it must also work while the brokers are down."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypeVar

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation

from flyq.client.events import log
from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.tracing import current_headers
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, RecordTooLarge
from flyq.model.limits import KIB
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import record_size
from flyq.tasks.django.connection import Connection, with_connection
from flyq.tasks.django.options import Options
from flyq.tasks.messages import Event

T = TypeVar("T")

_CHECK_SECONDS = 1.0
"""How long a database transaction waits for the brokers to report a topic's settings."""
_PAUSE_SECONDS = 30.0
"""How long the process does not ask again after a failure."""
_LIMIT_AGE_SECONDS = 5.0
_LOWEST_LIMIT = KIB
_RELAY_HEADER_BYTES = 128
"""Room for the trace header that a relay may add."""

_paused_until = 0.0
_limits: dict[str, tuple[int, float]] = {}
"""The last known `max.message.bytes` of topics, and when each becomes stale."""


def ask_briefly(options: Options, subject: str, function: Callable[[Connection], T]) -> T | None:
    """Call the function, or return None if the brokers do not respond in time. `subject` is for the warning."""
    global _paused_until
    if boot_time() >= _paused_until:
        try:
            return with_connection(function, min(options.timeout, _CHECK_SECONDS))
        except FlyqError as error:
            log.warning("cannot check %s: %s", subject, error)
            _paused_until = boot_time() + _PAUSE_SECONDS
    return None


def check_size(options: Options, topic: str, value: bytes, key: str, headers: Mapping[str, bytes] | None) -> None:
    """Raise `RecordTooLarge` for a record that the relay could not publish."""

    def current_limit(connection: Connection) -> int:
        topics = connection.with_topic(options, topic, lambda: connection.client.admin.describe_topics([topic]))
        return int(topics[topic].configs["max.message.bytes"].value)

    size = record_size(key.encode(), value, [*(headers or {}).items(), *current_headers()])
    size += EMPTY_SIZE + _RELAY_HEADER_BYTES
    limit, stale_at = _limits.get(topic, (TopicConfig().max_message_bytes, 0.0))
    if size > _LOWEST_LIMIT and (size > limit or boot_time() >= stale_at):
        limit = ask_briefly(options, f"a task's size against the limit of {topic}", current_limit) or limit
        _limits[topic] = limit, boot_time() + _LIMIT_AGE_SECONDS
    if size > limit:
        message = f"a task of about {size} bytes exceeds max.message.bytes={limit} of topic {topic}"
        raise RecordTooLarge(message, {"size": size, "limit": limit})


def unpublished_events(options: Options, job_id: str) -> list[Event]:
    """Return the event that `enqueue` wrote, if it is still in the outbox."""
    rows = apps.get_model("flyq_outbox", "Record").objects.using(options.outbox)
    values = rows.filter(topic=options.result_topic, key=job_id.encode()).values_list("value", flat=True)
    with suppress(SynchronousOnlyOperation):  # a coroutine may call `get_result`, but cannot query
        return [Event.decode(bytes(value)) for value in values]
    return []
