"""Each topic setting's row agrees with its parser, its other declarations and the released feature levels."""

from contextlib import suppress
from typing import get_args, get_type_hints

import pytest

import flyq
from flyq.app.config_values import topic_default
from flyq.kafka.config_names import BROKER, GROUP, TOPIC, config_entries
from flyq.metadata.controller.configs import checked_configs
from flyq.model.errors import ConfigError, InvalidConfig
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.messages.core import ConfigValue
from flyq.model.settings.config_input import normalize_config
from flyq.model.settings.config_key import Kind, Scope
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, LONG_MAX, RECORD_SETTINGS, is_storable
from flyq.model.settings.retention_changes import RETENTION_KEYS, losses
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, TopicConfig, effective_values, field_name

DEFAULTS = effective_values({})
FIELD_TYPES = get_type_hints(TopicConfig)
CLIENT_TYPES = get_type_hints(flyq.TopicConfigs)
PYTHON_TYPES = {Kind.RATIO: float, Kind.BOOLEAN: str, Kind.TEXT: str, Kind.LIST: str}

LEVELS_UP_TO_10 = {
    1: """
        cleanup.policy compaction.strategy delete.retention.ms file.delete.delay.ms flush.max.unflushed.bytes
        flush.messages flush.ms flush.policy index.interval.bytes index.interval.ms index.interval.records
        index.secondary index.strategy index.strategy.partitions max.compaction.lag.ms max.message.bytes
        min.cleanable.dirty.ratio min.compaction.lag.ms min.insync.replicas partitioner retention.bytes retention.ms
        retention.strategy segment.bytes segment.ms validate.records validators
    """,
    6: "compression.type message.timestamp.after.max.ms message.timestamp.before.max.ms message.timestamp.type",
    9: "errors.deadletterqueue.group.enable share.delay.ms",
}


def test_the_row_agrees_with_the_field_and_the_client_type():
    for key, row in TOPIC_CONFIG_KEYS.items():
        expected = PYTHON_TYPES.get(row.kind, int)
        assert FIELD_TYPES.get(field_name(key)) is expected, f"TopicConfig needs a {expected.__name__} for {key}"
        assert type(row.parse(DEFAULTS[key])) is expected, key
        assert key in CLIENT_TYPES, f"flyq.TopicConfigs lacks {key}"
        assert expected is str or expected in get_args(CLIENT_TYPES[key]), key


def test_the_name_gives_the_unit():
    """The command line relies on this, because it also accepts keys that only a newer broker knows."""
    for key, row in (TOPIC_CONFIG_KEYS | ACCEPTED_KAFKA_KEYS).items():
        assert (key.endswith(".ms"), key.endswith(".bytes")) == (row.kind is Kind.DURATION, row.kind.is_size), key


def test_the_parser_accepts_the_special_values():
    for key, row in TOPIC_CONFIG_KEYS.items():
        for value in (row.unlimited, row.kafka_maximum, row.kafka_only_value, *row.spellings.values()):
            assert value is None or str(row.parse(str(value))) == str(value), key
        if row.kind in (Kind.DURATION, Kind.LONG):
            assert normalize_config({key: LONG_MAX}), key


def test_a_32_bit_setting_refuses_larger_values():
    for key, row in TOPIC_CONFIG_KEYS.items():
        if row.kind in (Kind.INT, Kind.INT_SIZE):
            with pytest.raises(InvalidConfig):
                normalize_config({key: str(2**31)})


def test_released_feature_levels_get_no_new_settings():
    """A released broker would reject a command that a newer one applies, so their metadata would diverge."""
    released = {key: level for level, keys in LEVELS_UP_TO_10.items() for key in keys.split()}
    assert {key: row.feature_level for key, row in TOPIC_CONFIG_KEYS.items() if row.feature_level <= 10} == released
    assert set(RECORD_SETTINGS) == set(LEVELS_UP_TO_10[6].split())
    topic_only = {key for key in released if TOPIC_CONFIG_KEYS[key].scope is Scope.TOPIC}
    assert topic_only == set(LEVELS_UP_TO_10[9].split())


def test_a_setting_is_stored_from_its_feature_level_on():
    for key, row in TOPIC_CONFIG_KEYS.items():
        configs, for_topic = {key: DEFAULTS[key]}, row.scope is Scope.TOPIC
        assert row.feature_level <= HIGHEST_LEVEL, key
        assert checked_configs(configs, row.feature_level, for_topic=for_topic) == configs
        if row.feature_level > 1:
            with pytest.raises(InvalidConfig, match=f"needs feature level {row.feature_level}"):
                checked_configs(configs, row.feature_level - 1, for_topic=for_topic)


@pytest.mark.parametrize("for_topic", [True, False])
@pytest.mark.parametrize("empty", ["", " "])
def test_an_empty_cleanup_policy_is_refused_wherever_a_released_broker_would_read_it(empty, for_topic):
    assert checked_configs({"cleanup.policy": empty}, 11, for_topic=for_topic) == {"cleanup.policy": ""}
    with pytest.raises(InvalidConfig, match="needs feature level 11"):
        checked_configs({"cleanup.policy": empty}, 10, for_topic=for_topic)
    assert is_storable("cleanup.policy", 1, for_topic=for_topic)
    with pytest.raises(ConfigError, match="only for a topic"):
        topic_default("cleanup.policy")(empty)


def test_the_retention_settings_are_those_whose_change_can_lose_records():
    base, found = {"cleanup.policy": "compact,delete"}, set()
    for key in TOPIC_CONFIG_KEYS:
        for value in ("1", "4096", "none", "delete"):
            with suppress(InvalidConfig):
                changed = base | normalize_config({key: value})
                if any(losses(base, changed)) or any(losses(changed, base)):
                    found.add(key)
    # A delay extends the retention, but `flyq admin apply` resets it like any other setting.
    assert found - {"share.delay.ms"} == set(RETENTION_KEYS)


@pytest.mark.parametrize(
    ("resource", "key", "value", "kafka_type"),
    [
        (TOPIC, "partitioner", "32", 2),
        (TOPIC, "index.strategy", "true", 2),
        (TOPIC, "segment.index.bytes", "4096", 3),
        (TOPIC, "local.retention.bytes", "-2", 5),
        (GROUP, "assignor", "2", 2),
        (BROKER, "transaction.max.timeout.ms", "900000", 3),
    ],
)
def test_kafka_clients_see_the_declared_type(resource, key, value, kafka_type):
    entries = config_entries(resource, {key: ConfigValue(value, "default")})
    assert [entry.config_type for entry in entries if entry.name == key] == [kafka_type]
