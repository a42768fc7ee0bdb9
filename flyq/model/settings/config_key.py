"""The properties of a topic setting. `topic_config.TOPIC_CONFIG_KEYS` has one `ConfigKey` for each setting."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto

from flyq.model.errors import ConfigError


class Kind(Enum):
    """The kind of a setting's value. It selects the units that users may write, and the type that Kafka clients see."""

    DURATION = auto()
    """Milliseconds, in 64 bits."""
    INT_SIZE = auto()
    """Bytes, in 32 bits."""
    LONG_SIZE = auto()
    """Bytes, in 64 bits."""
    INT = auto()
    LONG = auto()
    RATIO = auto()
    BOOLEAN = auto()
    TEXT = auto()
    LIST = auto()
    """Items that are separated by commas."""

    @property
    def is_size(self) -> bool:
        """Whether the value is a number of bytes."""
        return self in (Kind.INT_SIZE, Kind.LONG_SIZE)


class Scope(Enum):
    """Where a setting can be set. Each scope includes those before it."""

    TOPIC = auto()
    """Only on a topic."""
    CLUSTER = auto()
    """Also as the cluster's default. A setting that the metadata state machine reads must not differ by broker (M0)."""
    BROKER = auto()
    """Also as a broker's default, in the `log` section of its configuration."""


@dataclass(frozen=True)
class NumberParser:
    """Parses a whole number from `low` to `high`, or one of the `special` texts. Raises `ConfigError`."""

    low: int
    high: int
    convert: Callable[[str], int] = int
    special: Mapping[str, int] = field(default_factory=dict)

    def __call__(self, text: str) -> int:
        if text.strip() in self.special:
            return self.special[text.strip()]
        value = self.convert(text)
        if not self.low <= value <= self.high:
            raise ConfigError(f"must be from {self.low} to {self.high}, not {value}")
        return value


@dataclass(frozen=True)
class ConfigKey:
    """A topic setting.

    The replicated state machine uses `parse`, `feature_level`, `later_values`, `kafka_only_value` and whether the scope
    is `TOPIC`, so what these accept at a released feature level must not change.
    """

    kind: Kind
    parse: Callable[[str], int | float | str]
    """Validates and converts a stored value. Raises `ConfigError` or `ValueError`."""
    meaning: str
    """The description in the manual and in DescribeConfigs."""
    _: KW_ONLY
    feature_level: int = 1
    """The feature level from which the setting can be stored."""
    later_values: Mapping[str, int] = field(default_factory=dict)
    """The feature level of each value that brokers at `feature_level` refuse. It cannot be a broker's default, which
    other brokers read at any level."""
    kafka_only_value: str | None = None
    """For a former Kafka-only key, the one value that a topic can store from `KAFKA_LEVEL` on."""
    scope: Scope = Scope.BROKER
    kafka_broker_name: str | None = None
    """Kafka's name for the broker-wide default, or None if Kafka has no such setting."""
    unlimited: int | None = None
    """The value that `-1`, `forever` and their synonyms select, or None if the limit cannot be disabled."""
    kafka_maximum: int | None = None
    """The value that Kafka clients see as `Long.MAX_VALUE`. For a duration, the default is `MAX_DURATION_MS`."""
    lowercase: bool = False
    """Whether input is converted to lowercase."""
    spellings: Mapping[str, str] = field(default_factory=dict)
    """The canonical value for each other accepted spelling, which is given in lowercase and matches in any case."""
    could_mean_months: bool = False
    """Whether the duration is typically so long that `6M` is refused as ambiguous."""
    decides_retention: bool = False
    """Whether a change can delete records. If so, `retention_changes.find_losses` must describe the loss."""
