"""Topic name validation. Names must be safe as directory names, labels and URL segments."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import InvalidName
from flyq.model.names import check_topic_name, is_internal


@pytest.mark.parametrize("name", ["a", "orders", "A.b-c_9", "...", "-", "a" * 249, "__consumer_offsets"])
def test_good_names(name: str) -> None:
    assert check_topic_name(name) == name


@pytest.mark.parametrize(
    ("name", "expected_message"),
    [
        ("", "cannot be empty"),
        (".", "cannot be called '.'"),
        ("..", "cannot be called '..'"),
        ("a" * 250, "at most 249 characters, not 250"),
        ("a/b", "contains '/'"),
        ("../x", "contains '/'"),
        ("a b", "contains ' '"),
        ("a\x00", "contains '\\x00'"),
        ("a\n", "contains '\\n'"),
        ("ä", "contains 'ä'"),
        ("!#$%&()", "use only A-Z a-z 0-9 . _ -"),
    ],
)
def test_bad_names_say_which_rule_they_break(name: str, expected_message: str) -> None:
    with pytest.raises(InvalidName) as caught:
        check_topic_name(name)
    assert expected_message in caught.value.message


@given(st.text(max_size=300))
@settings(deadline=None)
def test_an_accepted_name_is_safe_as_a_path_segment(name: str) -> None:
    try:
        check_topic_name(name)
    except InvalidName as error:
        assert len(error.message) < 400
        return
    assert name.isascii()
    assert "/" not in name
    assert name not in ("", ".", "..")
    assert len(f"{name}-9999") <= 255


def test_internal_names() -> None:
    assert is_internal("__consumer_offsets")
    assert not is_internal("_private")
    assert not is_internal("__debezium-heartbeat.shop")
