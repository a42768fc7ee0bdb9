"""Topic configuration: user input, stored form and effective values."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.settings.topic_config import (
    TIERED_FIELDS,
    TOPIC_CONFIG_KEYS,
    TopicConfig,
    canonical_config,
    describe_config,
    field_name,
    parse_topic_config,
)


def test_keys_and_fields_are_the_same_and_every_default_is_allowed() -> None:
    assert {field_name(key) for key in TOPIC_CONFIG_KEYS} == set(TopicConfig.__struct_fields__) - TIERED_FIELDS
    defaults = {key: str(getattr(TopicConfig(), field_name(key))) for key in TOPIC_CONFIG_KEYS}
    assert canonical_config(defaults) == defaults
    assert parse_topic_config(defaults) == TopicConfig()


def test_values_become_canonical() -> None:
    written = {
        "retention.ms": "7d",
        "segment.bytes": "1GiB",
        "retention.bytes": "forever",
        "validators": " a , b:x-1 ,",
    }
    assert canonical_config(written) == {
        "retention.ms": "604800000",
        "segment.bytes": "1073741824",
        "retention.bytes": "-1",
        "validators": "a,b:x-1",
    }


@pytest.mark.parametrize(
    ("key", "value", "expected_message"),
    [
        ("retention.m", "1", "did you mean 'retention.ms'?"),
        ("xyzzy", "1", "there is no topic configuration 'xyzzy'; choose from"),
        ("segment.bytes", "1", "segment.bytes=1: must be from 4096 to 1073741824, not 1"),
        ("segment.bytes", "2GiB", "must be from 4096"),
        ("segment.ms", "0", "must be from 1"),
        ("retention.ms", "-2", "must be from 0"),
        ("retention.ms", "soon", "is not a duration"),
        ("flush.policy", "never", "must be one of group, interval, os, not 'never'"),
        ("cleanup.policy", "compress", "must be one of"),
        ("min.insync.replicas", "0", "must be from 1 to 5"),
        ("flush.messages", "ten", "flush.messages=ten"),
        ("index.strategy", "a b", "is not a valid strategy name"),
        ("index.strategy", "", "is not a valid strategy name"),
        ("validators", "ok,a/b", "is not a validator"),
        ("validators", "a:b c", "is not a validator"),
        ("max.message.bytes", "65MiB", f"must be from 1024 to {MAX_BATCH_BYTES}, not 68157440"),
    ],
)
def test_bad_values_name_the_key_and_the_rule(key: str, value: str, expected_message: str) -> None:
    with pytest.raises(InvalidConfig) as caught:
        canonical_config({key: value})
    assert expected_message in caught.value.message


def test_a_very_long_value_is_not_repeated_whole() -> None:
    with pytest.raises(InvalidConfig) as caught:
        canonical_config({"flush.policy": "x" * 4000})
    assert len(caught.value.message) < 4500
    with pytest.raises(InvalidConfig):
        canonical_config({"flush.messages": "9" * 4000})


def test_keys_of_a_newer_version_are_ignored_when_stored_values_are_read() -> None:
    assert parse_topic_config({"from.the.future": "1", "segment.ms": "5"}) == TopicConfig(segment_ms=5)


def test_description_says_where_a_value_comes_from() -> None:
    described = describe_config(broker={"segment.ms": "7", "flush.ms": "9"}, topic={"segment.ms": "5"})
    assert described["segment.ms"] == ("5", "topic")
    assert described["flush.policy"] == ("group", "default")
    assert list(described) == [key for key in TOPIC_CONFIG_KEYS if not key.startswith(("share.", "errors."))]
    assert describe_config(topic={"share.delay.ms": "5"})["share.delay.ms"] == ("5", "topic")


def test_every_key_has_a_description() -> None:
    assert all(key.meaning for key in TOPIC_CONFIG_KEYS.values())
    assert len(msgspec.structs.fields(TopicConfig)) == len(TOPIC_CONFIG_KEYS) + len(TIERED_FIELDS)


@pytest.mark.slow
@given(key=st.sampled_from(sorted(TOPIC_CONFIG_KEYS)), value=st.text(max_size=40))
@settings(deadline=None, max_examples=300)
def test_any_text_is_canonical_after_one_pass_or_refused(key: str, value: str) -> None:
    try:
        once = canonical_config({key: value})
    except InvalidConfig:
        return
    assert canonical_config(once) == once
    parse_topic_config(once)
