"""Reads the settings of Kafka's topics, groups and brokers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

from flyq.kafka.tables.configs import ConfigQuery, DescribeConfigsRequest
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.cluster import Source
from flyq.model.errors import FlyqError, NotAvailable

TOPIC, BROKER, GROUP = 2, 4, 32
_OWN_SOURCES, _DEFAULT_SOURCE = (1, 8), 5
_RESOURCES_PER_REQUEST = 100


class Setting(NamedTuple):
    """A value in effect. It is the topic's or group's `own` unless it comes from the broker."""

    value: str
    own: bool = True


async def read_settings(
    source: Source, kind: int, names: Sequence[str], always: Collection[str] = ()
) -> dict[str, dict[str, Setting] | FlyqError]:
    """Return each resource's settings, without defaults other than `always`. Retries, and raises `FlyqError`."""
    found: dict[str, dict[str, Setting] | FlyqError] = {}

    async def attempt(page: Sequence[str]) -> None:
        request = DescribeConfigsRequest([ConfigQuery(kind, name) for name in page])
        call = partial(source.call, int(page[0])) if kind == BROKER else source.call_any
        for result in (await call(apis.DESCRIBE_CONFIGS, request)).results:
            error = apis.kafka_error(result.error_code, "read its settings") if result.error_code else None
            if error and error.retriable:
                raise apis.named(result.resource_name, error)
            found[result.resource_name] = error or {
                entry.name: Setting(entry.value, entry.config_source in _OWN_SOURCES)
                for entry in result.configs
                if entry.value is not None and (entry.config_source != _DEFAULT_SOURCE or entry.name in always)
            }
        if missing := set(page) - found.keys():
            raise NotAvailable(f"{min(missing)}: Kafka did not return its settings")

    size = 1 if kind == BROKER else _RESOURCES_PER_REQUEST  # a broker describes only itself
    for first in range(0, len(names), size):
        await source.retrying(partial(attempt, names[first : first + size]))
    return found
