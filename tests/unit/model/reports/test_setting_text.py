"""Settings are shown with units that can be typed back."""

from __future__ import annotations

import pytest

from flyq.model.messages.core import ConfigValue
from flyq.model.reports.setting_text import changed_first, readable_value, with_readable_value
from flyq.model.settings.config_input import normalize_config
from flyq.model.settings.config_key import Kind
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, effective_values
from flyq.model.units import exact_duration, parse_duration_ms


@pytest.mark.parametrize(
    ("key", "value", "shown"),
    [
        ("retention.ms", "864000000", "864000000 (10d)"),
        ("retention.ms", "5400001", "5400001 (1h30m1ms)"),
        ("retention.ms", "-1", "-1 (unlimited)"),
        ("retention.ms", "999", "999"),
        ("segment.ms", "1000000000000000", "1000000000000000"),
        ("message.timestamp.after.max.ms", "9223372036854775807", "9223372036854775807 (unlimited)"),
        ("retention.bytes", "1073741824", "1073741824 (1GiB)"),
        ("retention.bytes", "5000000000", "5000000000 (5GB)"),
        ("retention.bytes", "1234567", "1234567 (about 1.2 MiB)"),
        ("retention.bytes", "0", "0"),
        ("flush.messages", "10000", "10000"),
        ("client.timeout_ms", 30_000, "30000 (30s)"),
        ("bytes_in_per_second", 10_485_760, "10485760 (10MiB)"),
        ("newer.setting.ms", "-1", "-1"),
        ("newer.setting.ms", "auto", "auto"),
    ],
)
def test_values_with_units(key: str, value: object, shown: str) -> None:
    assert with_readable_value(key, value) == shown


def test_the_name_of_a_topic_setting_gives_its_kind() -> None:
    for key, setting in TOPIC_CONFIG_KEYS.items():
        expected = "17m4s" if setting.kind is Kind.DURATION else "1000KiB" if setting.kind.is_size else None
        assert readable_value(key, "1024000") == expected, key


def test_what_is_shown_can_be_typed() -> None:
    for key, value in effective_values({}).items():
        if readable := readable_value(key, value):
            assert normalize_config({key: readable}) == {key: value}
    for ms in (1, 60_000, 90_061_001, 10**15):
        assert parse_duration_ms(exact_duration(ms), could_mean_months=True) == ms


def test_changed_settings_come_first() -> None:
    origins = {"b": "default", "a": "default", "c": "broker", "d": "cluster", "f": "topic", "e": "topic"}
    assert changed_first({key: ConfigValue("1", origin) for key, origin in origins.items()}) == list("efdcab")
