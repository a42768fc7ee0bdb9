"""The `KAFKA_*` variables that have an equivalent setting in FlyQ, adjusted to its range. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.app.config import TRANSACTION_TIMEOUT_LIMIT_MS, Override
from flyq.app.image.kafka_variables import NUMBER, KafkaVariables, Variable
from flyq.kafka.config_names import BROKER, KAFKA_NAMES
from flyq.model.limits import MAX_CLASSIC_SESSION_MS, OFFSETS_RETENTION_MS
from flyq.model.settings.config_key import Kind
from flyq.model.settings.kafka_ranges import adjust_setting
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, broker_defaults, field_name

_BROKER_SETTINGS = {
    "auto.create.topics.enable": "kafka.auto_create_topics",
    "broker.rack": "broker.rack",
    "group.min.session.timeout.ms": "kafka.min_session_timeout_ms",
    "num.partitions": "kafka.num_partitions",
    "transaction.max.timeout.ms": "limits.max_transaction_timeout_ms",
}
"""FlyQ's setting for each of Kafka's properties."""
_LONGEST_MS = {
    "kafka.min_session_timeout_ms": MAX_CLASSIC_SESSION_MS,
    "limits.max_transaction_timeout_ms": TRANSACTION_TIMEOUT_LIMIT_MS,
}
"""The limits of the settings that can be lowered safely. Fewer partitions, for example, would move keys."""
_LARGER_UNITS = {
    "log.retention.ms": {"log.retention.minutes": 60_000, "log.retention.hours": 3_600_000},
    "log.roll.ms": {"log.roll.hours": 3_600_000},
}
"""The properties that apply if the one in milliseconds is unset, in order of precedence, with their units."""
_INT_MAX = 2**31 - 1
_RACK_SELECTOR = "org.apache.kafka.common.replica.RackAwareReplicaSelector"


def broker_settings(variables: KafkaVariables, warnings: list[str]) -> Iterator[Override]:
    if (node := variables.get("node.id", "broker.id")) and node.value != "-1":  # -1 asks Kafka to choose
        yield f"environment {node.name}", "broker.id", node.value
    for name, key in _BROKER_SETTINGS.items():
        if variable := variables.get(name):
            yield f"environment {variable.name}", key, _broker_value(key, variable, warnings)
    if minutes := variables.get("offsets.retention.minutes"):
        yield f"environment {minutes.name}", "limits.offsets_retention_ms", _offsets_retention_ms(minutes, warnings)
    if selector := variables.get("replica.selector.class"):
        if selector.value == _RACK_SELECTOR:
            yield f"environment {selector.name}", "broker.follower_reads", "true"
        else:
            warnings.append(f"{selector.name} is ignored, because FlyQ supports only {_RACK_SELECTOR}")


def _offsets_retention_ms(minutes: Variable, warnings: list[str]) -> int:
    """This variable never shortens the retention, because a group whose offsets expire loses its position."""
    if NUMBER.fullmatch(minutes.value) and minutes.number() * 60_000 >= OFFSETS_RETENTION_MS:
        return min(minutes.number(), _INT_MAX) * 60_000
    warnings.append(
        f"{minutes.name} can only raise the default of 7 days; to lower it, set FLYQ_LIMITS__OFFSETS_RETENTION_MS"
    )
    return OFFSETS_RETENTION_MS


def _broker_value(key: str, variable: Variable, warnings: list[str]) -> int | str:
    if key in _LONGEST_MS and NUMBER.fullmatch(variable.value):
        if variable.number() > _LONGEST_MS[key]:
            warnings.append(f"{variable.name} is lowered to FlyQ's limit of {_LONGEST_MS[key]} ms")
            return _LONGEST_MS[key]
        if variable.number() < 1 and key == "kafka.min_session_timeout_ms":
            warnings.append(f"{variable.name} is raised to FlyQ's minimum of 1 ms")
            return 1
    return variable.value


def topic_defaults(variables: KafkaVariables, env: Mapping[str, str], warnings: list[str]) -> Iterator[Override]:
    """Yield the `log` settings. `env` is needed because `variables` omits the empty ones. Raises `ConfigError`."""
    for key, name in broker_defaults(KAFKA_NAMES[BROKER]).items():
        units = _LARGER_UNITS.get(name, {})
        if variable := variables.get(name, *units):
            unit = next((unit for other, unit in units.items() if variables.get(other) == variable), 1)
            value, warning = adjust_setting(key, _topic_value(key, variable, unit), for_topic=False)
            if warning:
                warnings.append(f"{variable.name} {warning}")
            yield f"environment {variable.name}", f"log.{field_name(key)}", value
    policy = next((name for name in ("KAFKA_LOG_CLEANUP_POLICY", "KAFKA_CFG_LOG_CLEANUP_POLICY") if name in env), None)
    if policy and variables.get("log.cleanup.policy") is None:  # `log.cleanup_policy` cannot be empty
        warnings.append(
            f"{policy} is empty, so only topics that set retention.strategy=time-and-size delete old records"
        )
        yield f"environment {policy}", "log.retention_strategy", "none"


def _topic_value(key: str, variable: Variable, unit: int) -> str:
    if unit == 1 and not NUMBER.fullmatch(variable.value):
        return variable.value
    number = variable.number() * unit
    if key == "retention.ms" and number == 0:
        raise variable.error("0 would delete every record at once; to keep records without a limit, write -1")
    # A size of over 32 bits is lowered like any other that exceeds its limit.
    return str(min(number, _INT_MAX) if TOPIC_CONFIG_KEYS[key].kind is Kind.INT_SIZE else number)
