"""Record the errors in Kafka responses for the list of clients, under the names that the client's own log has."""

from __future__ import annotations

from functools import cache
from typing import Any, NamedTuple

from flyq.kafka.codec import Message, fields
from flyq.kafka.errors import Code
from flyq.kafka.session import Call

_NAMES = {int(code): code.name for code in Code if code is not Code.MEMBER_ID_REQUIRED}  # a step of every join


def record_error(call: Call, operation: str, code: int, topic: int | str | bytes | None = None) -> None:
    """Record an error code. `topic` is an id, a name or a UUID."""
    if (activity := call.peer.activity) is not None and code in _NAMES:
        activity.failed(operation, _NAMES[code], call.broker.id_of_uuid(topic) if isinstance(topic, bytes) else topic)


def record_first_error(call: Call, operation: str, response: Message) -> None:
    """Record the error of a response, or else that of its first failed item, at any depth."""
    if (layout := _layout(type(response), call.version)) and (found := _first_error((response,), layout)):
        record_error(call, operation, *found)


class _Layout(NamedTuple):
    """The fields of a structure that hold error codes, arrays with further codes, and its topic."""

    codes: tuple[str, ...]
    arrays: tuple[tuple[str, _Layout], ...]
    topic: tuple[str, ...]


@cache
def _layout(kind: type[Message], version: int) -> _Layout | None:
    """Derive the layout from the message's declaration. Return None if it cannot hold an error."""
    declared = {field.name: field.kind for field in fields(kind, version)}
    # `topic_config_error_code` only says that a created topic's settings are not shown.
    codes = tuple(name for name in declared if name.endswith("error_code") and name != "topic_config_error_code")
    arrays = tuple(
        (name, layout)
        for name, value in declared.items()
        if isinstance(value, list) and isinstance(value[0], type) and issubclass(value[0], Message)
        if (layout := _layout(value[0], version))
    )
    topic = tuple(name for name in ("name", "topic", "topic_name", "topic_id") if name in declared)
    return _Layout(codes, arrays, topic) if codes or arrays else None


def _first_error(items: Any, layout: _Layout) -> tuple[int, str | bytes | None] | None:
    codes, arrays, _ = layout
    for item in items or ():
        for name in codes:
            if code := getattr(item, name):
                return code, _topic(item, layout)
        for name, inner in arrays:
            if found := _first_error(getattr(item, name), inner):
                return found[0], found[1] or _topic(item, layout)
    return None


def _topic(item: Message, layout: _Layout) -> str | bytes | None:
    return next(filter(None, (getattr(item, name) for name in layout.topic)), None)
