"""A backend's `OPTIONS`, and the topics that they name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

import msgspec
from django.core.exceptions import ImproperlyConfigured

from flyq.client.options import NewTopic
from flyq.client.periodic.schedule import TICK_HEADER
from flyq.model.nearest import did_you_mean

S = TypeVar("S", bound=msgspec.Struct)

TICK_INDEX = f"header:{TICK_HEADER}"


class Options(msgspec.Struct, frozen=True, rename="upper"):
    prefix: Annotated[str, msgspec.Meta(min_length=1)] = "tasks"
    results: bool = False
    outbox: str | None = None
    timeout: Annotated[float, msgspec.Meta(ge=0.01, le=600)] = 10
    unknown_task_timeout: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 900
    schedules: dict[str, Any] = {}

    def queue_topic(self, queue: str) -> str:
        return f"{self.prefix}.{queue}"

    @property
    def result_topic(self) -> str:
        return f"{self.prefix}-results"

    @property
    def dead_letter_topic(self) -> str:
        return f"{self.prefix}-dead"

    def new_topic(self, topic: str) -> NewTopic:
        """Return the settings with which a missing topic is created."""
        if topic == self.dead_letter_topic:
            return {"configs": {"index.secondary": f"key,{TICK_INDEX}", "retention.ms": -1}}
        return {"configs": {"index.secondary": "key"}} if topic == self.result_topic else {}


def convert(given: object, kind: type[S], origin: str) -> S:
    """Convert a dict of the settings. Raises `ImproperlyConfigured`."""
    known = kind.__struct_encode_fields__
    for key in given if isinstance(given, Mapping) else ():
        if key not in known:
            raise ImproperlyConfigured(f"{origin}: unknown key {key!r}{did_you_mean(str(key).upper(), known)}")
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(f"{origin}: {error}") from None
