"""Every broker setting states how it relates to the other brokers."""

import pytest

from flyq.app.config import KEYS, NAMED_SECTIONS, BrokerConfig
from flyq.app.config_agreement import EQUAL, EQUAL_FOR_CLIENTS, LOCAL, PER_BROKER
from flyq.app.config_values import Key, boolean
from flyq.model.settings.config_key import Scope
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, field_name

DEFINITIONS = KEYS | {
    f"{prefix}.name.{field}": key for prefix, named in NAMED_SECTIONS.items() for field, key in named.keys.items()
}


def test_a_setting_cannot_be_defined_without_a_classification():
    with pytest.raises(TypeError, match="agreement"):
        Key(boolean, "a new setting")


def test_every_setting_is_classified():
    classes = (LOCAL, PER_BROKER, EQUAL_FOR_CLIENTS, EQUAL)
    assert [name for name, key in DEFINITIONS.items() if not any(key.agreement is it for it in classes)] == []


def test_every_field_of_a_section_has_a_definition():
    config = BrokerConfig()
    sections = {name: getattr(config, name) for name in config.__struct_fields__ if name != "log"}
    sections |= {f"{prefix}.name": named.section() for prefix, named in NAMED_SECTIONS.items()}
    fields = {
        f"{name}.{field}" for name, section in sections.items() for field in getattr(section, "__struct_fields__", ())
    }
    assert "broker.rack" in fields
    assert fields - DEFINITIONS.keys() == set()


def test_every_effective_topic_default_should_be_equal():
    equal = {name for name, key in KEYS.items() if name.startswith("log.") and key.agreement is EQUAL}
    assert equal == {f"log.{field_name(key)}" for key, it in TOPIC_CONFIG_KEYS.items() if it.scope is Scope.BROKER}


def test_no_secret_is_compared():
    assert [name for name, key in DEFINITIONS.items() if key.is_secret and key.agreement.should_be_equal] == []
