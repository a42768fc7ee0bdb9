"""Topic and group configuration as users write it, converted to canonical values before it is proposed to Raft.

Add new spellings to a setting's row, and stricter checks here. The parsers of `topic_config` must not change, because
they run in the replicated state machine.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from flyq.model.errors import ConfigError, InvalidConfig
from flyq.model.limits import MAX_CONFIG_VALUE
from flyq.model.settings.config_key import Kind
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, LONG_MAX
from flyq.model.settings.tiered_config import TIERED_DEFAULTS, split_tiered
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, canonical_config, kafka_maximum
from flyq.model.units import parse_milliseconds, parse_size, parse_stored_size

_UNLIMITED = ("-1", "forever", "unlimited", "never", "infinite", LONG_MAX)


def normalize_config(configs: Mapping[str, str]) -> dict[str, str]:
    """Convert user input to canonical values, which brokers of every version interpret in the same way.

    Raises:
        InvalidConfig: A key is unknown, or a value is invalid or ambiguous.
    """
    rewritten = {}
    for key, text in configs.items():
        # A Kafka-only key without a `pattern` of accepted values supports only its default; `error_text` says why.
        if (kafka_key := ACCEPTED_KAFKA_KEYS.get(key)) and not kafka_key.pattern:
            raise InvalidConfig(f"there is no topic configuration {key!r}; {kafka_key.error_text}")
        try:
            rewritten[key] = rewrite_value(key, text)
        except ConfigError as error:
            raise InvalidConfig(f"{key}={text[:100]}: {error.message}") from None
    return canonical_config(rewritten)


def normalize_topic_config(configs: Mapping[str, str]) -> dict[str, str]:
    """Like `normalize_config`, but also accept the settings of tiered storage, for which a broker needs a store."""
    others, tiered = normalize_tiered(configs)
    return normalize_config(others) | tiered


def normalize_tiered(configs: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Like `split_tiered`, for user input. The local limits are written as their `retention.*` settings are."""
    rewritten = dict(configs)
    for key, text in configs.items():
        if key in TIERED_DEFAULTS and not text.strip().startswith("-"):
            try:
                rewritten[key] = rewrite_value(key.removeprefix("local."), text)
            except ConfigError as error:
                raise InvalidConfig(f"{key}={text[:100]}: {error.message}") from None
    return split_tiered(rewritten)


def normalize_group_config(configs: Mapping[str, str]) -> dict[str, str]:
    """Convert the durations of a group's configuration to milliseconds. Raises `InvalidConfig`."""
    normalized = {}
    for key, text in configs.items():
        try:
            normalized[key] = str(_duration_ms(key, text)) if key.endswith(".ms") else text
        except ConfigError as error:
            raise InvalidConfig(f"{key[:100]}: {error.message}") from None
    return normalized


def rewrite_value(key: str, text: str) -> str:
    """Convert a value to the syntax of `topic_config`, which validates the result later. Raises `ConfigError`."""
    setting = TOPIC_CONFIG_KEYS.get(key)
    if setting is None or len(text) > MAX_CONFIG_VALUE:
        return text
    text = text.strip()
    if setting.unlimited is not None and text.lower() in _UNLIMITED:
        return str(setting.unlimited)
    if spelling := setting.spellings.get(text.lower()):
        return spelling
    if text == LONG_MAX and (maximum := kafka_maximum(setting)) is not None:
        return str(maximum)
    if setting.kind is Kind.DURATION:
        return str(_duration_ms(key, text))
    if setting.kind.is_size:
        return str(parse_size(text))
    if setting.kind is Kind.LIST and text.startswith("[") and text.endswith("]"):
        text = ",".join(item.strip().strip("'\"") for item in text[1:-1].split(","))
    if key == "validators":
        return ",".join(map(_rewrite_validator, text.split(",")))
    return text.lower() if setting.lowercase else text


def is_retention_period(key: str) -> bool:
    """Whether a setting decides how long data is kept, so that a user might write `6M` for months, not minutes."""
    if setting := TOPIC_CONFIG_KEYS.get(key):
        return setting.could_mean_months
    # The key is a group's, is Kafka-only, or is known only to a newer broker.
    return key.endswith(("retention.ms", "compaction.lag.ms"))


def _duration_ms(key: str, text: str) -> int:
    return parse_milliseconds(text, could_mean_months=is_retention_period(key))


def _rewrite_validator(validator: str) -> str:
    """Rewrite the size in a `record-size:SIZE` validator to the syntax that `parse_stored_size` accepts."""
    name, _, size = validator.strip().partition(":")
    if name == "record-size":
        try:
            parse_stored_size(size)
        except ConfigError:
            with contextlib.suppress(ConfigError):  # the broker reports an invalid size when it checks the validator
                return f"{name}:{parse_size(size)}"
    return validator
