"""Read a running broker's configuration again, and apply what can change without a restart."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import msgspec

from flyq.app.config import NAMED_SECTIONS, BrokerConfig
from flyq.host.reloading import is_read_once
from flyq.model.errors import ConfigError
from flyq.telemetry.logs import set_log_level, settings_log

if TYPE_CHECKING:
    from flyq.app.broker import Broker

_LOG_LEVEL = "telemetry.log_level"

ConfigLoader = Callable[[], tuple[BrokerConfig, dict[str, str]]]


async def reload_broker(broker: Broker, running: BrokerConfig, file: str | None, load: ConfigLoader) -> None:
    """Apply the configured log level and changed TLS files, and log the outcome.

    Args:
        broker: The broker, which may be starting or stopping.
        running: The configuration with which it started.
        file: Its configuration file, if it has one.
        load: Calls `load_config` as the start did, so that flags and variables still take precedence over the file.
    """
    await broker.reload_tls()
    try:
        if file is not None and await asyncio.to_thread(is_read_once, file):
            raise ConfigError(f"{file} is not a regular file, so it cannot be read again")
        config, origins = await asyncio.to_thread(load)
    except ConfigError as error:
        settings_log.error("keeping the current configuration: %s", error.message)
        return
    if keys := [key for key in changed_keys(running, config) if key != _LOG_LEVEL]:
        settings_log.warning("these changed settings need a restart: %s", ", ".join(keys))
    set_log_level(config.telemetry.log_level, f"reloaded; source: {origins[_LOG_LEVEL]}")


def changed_keys(old: BrokerConfig, new: BrokerConfig) -> list[str]:
    """Return the sorted keys of the settings that differ, or that only one configuration has."""
    before, after = dict(_settings(old)), dict(_settings(new))
    return sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))


def _settings(config: BrokerConfig) -> Iterator[tuple[str, object]]:
    for name, content in msgspec.structs.asdict(config).items():
        if name in NAMED_SECTIONS:
            # These are compared whole, so that an added section is reported once and not for each of its keys.
            yield from ((f"{name}.{section_name}", section) for section_name, section in content.items())
        elif isinstance(content, msgspec.Struct):
            yield from ((f"{name}.{key}", value) for key, value in msgspec.structs.asdict(content).items())
