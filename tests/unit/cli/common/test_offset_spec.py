"""Parsing of the offsets and times given to `-o`."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.common.offset_spec import From, OffsetSpec, parse_offset_spec, start_offset
from flyq.model.errors import UsageError
from flyq.model.inputs.times import format_time_ms, parse_time_ms

NOW = 1_714_564_800_000  # 2024-05-01T12:00:00Z
HOUR = 3_600_000


@pytest.mark.parametrize(
    ("text", "spec"),
    [
        ("start", OffsetSpec(From.START)),
        ("earliest", OffsetSpec(From.START)),
        ("end", OffsetSpec(From.END)),
        ("stored", OffsetSpec(From.STORED)),
        ("0", OffsetSpec(From.OFFSET, 0)),
        ("42", OffsetSpec(From.OFFSET, 42)),
        ("-10", OffsetSpec(From.LAST, 10)),
        ("@1h", OffsetSpec(From.TIME, NOW - HOUR)),
        ("@-1h", OffsetSpec(From.TIME, NOW - HOUR)),
        ("@1714564800000", OffsetSpec(From.TIME, NOW)),
        ("@2024-05-01T12:00", OffsetSpec(From.TIME, NOW)),
        ("@2024-05-01T12:00:00Z", OffsetSpec(From.TIME, NOW)),
        ("@2024-05-01T14:00:00+02:00", OffsetSpec(From.TIME, NOW)),
        ("@2024-05-01", OffsetSpec(From.TIME, NOW - 12 * HOUR)),
        ("@2h:1h", OffsetSpec(From.TIME, NOW - 2 * HOUR, NOW - HOUR)),
        ("@1h:now", OffsetSpec(From.TIME, NOW - HOUR, NOW)),
        ("@2024-05-01T10:00:2024-05-01T12:00", OffsetSpec(From.TIME, NOW - 2 * HOUR, NOW)),
        ("@2024-05-01T10:00:00:2024-05-01T12:00:00", OffsetSpec(From.TIME, NOW - 2 * HOUR, NOW)),
        ("@1714561200000:1714564800000", OffsetSpec(From.TIME, NOW - HOUR, NOW)),
    ],
)
def test_forms(text: str, spec: OffsetSpec) -> None:
    assert parse_offset_spec(text, NOW) == spec


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ("", "-o takes start, end, N"),
        ("begin", "-o takes"),
        ("1.5", "-o takes"),
        ("9" * 30, "-o takes"),
        ("stored-", "or (with -g) stored"),
        ("@", "is not a time"),
        ("@yesterday", "'yesterday' is not a time; write for example"),
        ("@1h:2h", "the second time is before the first"),
        ("@2024-13-01", "is not a time"),
    ],
)
def test_invalid_forms_name_the_expected_form(text: str, expected_message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_offset_spec(text, NOW)
    assert expected_message in caught.value.message


def test_where_reading_starts() -> None:
    assert start_offset(OffsetSpec(From.START), 5, 20) == 5
    assert start_offset(OffsetSpec(From.END), 5, 20) == 20
    assert start_offset(OffsetSpec(From.OFFSET, 7), 5, 20) == 7
    assert start_offset(OffsetSpec(From.LAST, 3), 5, 20) == 17
    assert start_offset(OffsetSpec(From.LAST, 100), 5, 20) == 5
    assert start_offset(OffsetSpec(From.TIME, 1), 5, 20, 9) == 9
    assert start_offset(OffsetSpec(From.TIME, 1), 5, 20, None) == 20


@pytest.mark.slow
@given(st.text(max_size=25) | st.from_regex(r"@[0-9T:dhZ+.-]{0,30}", fullmatch=True))
@settings(deadline=None, max_examples=300)
def test_any_text_is_a_position_or_a_usage_error(text: str) -> None:
    with contextlib.suppress(UsageError):
        spec = parse_offset_spec(text, NOW)
        assert spec.value >= 0
        assert spec.until_ms is None or spec.until_ms >= spec.value


@given(st.integers(0, 253_402_300_799_999))
@settings(deadline=None)
def test_times_print_as_they_are_read(ms: int) -> None:
    assert parse_time_ms(format_time_ms(ms), NOW) == ms


def test_no_time_prints_as_a_dash() -> None:
    assert format_time_ms(-1) == "-"
    assert format_time_ms(10**18) == "-"
    assert format_time_ms(NOW + 7) == "2024-05-01T12:00:00.007Z"
