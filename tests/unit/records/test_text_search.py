"""Text is found however a JSON encoder has written it."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.model.limits import MIB
from flyq.records.text_search import contains, field_equals, readable
from tests.support.json_texts import SHOWN


@pytest.mark.parametrize(("stored", "shown"), SHOWN.items())
def test_a_field_is_found_as_stored_and_as_shown(stored, shown):
    field = stored.encode()
    assert readable(field).decode() == shown
    for wanted in (field, shown.encode()):
        assert field_equals(field, wanted)
        assert contains(field, wanted[1:-1])


@given(st.text('\\"/u0fcü😀\n\u202e\x7f'))
def test_the_meaning_of_json_is_kept(text):
    assert json.loads(readable(json.dumps(text).encode())) == text


def test_other_text_is_not_found():
    assert not contains(rb'"M\\u00fcller"', "üller".encode())
    assert not field_equals(rb"M\u00fcller", "Müller".encode())
    assert not field_equals('"ü"'.encode(), rb'"\u00fc"')
    assert not field_equals(None, b"")


@pytest.mark.parametrize("before", [0, 1, 4, 12])
def test_a_match_may_span_two_pieces_of_a_long_value(before):
    assert contains(memoryview(b"\xff" * (MIB - before) + rb"M\ud83d\ude00\u00fc"), "M😀ü".encode())
