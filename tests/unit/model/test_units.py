"""Durations and sizes as people write them."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.client.periodic.schedule import Schedule
from flyq.client.retry import Retry
from flyq.model.errors import ConfigError, UsageError
from flyq.model.units import format_size, parse_duration_ms, parse_milliseconds, parse_size


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("7d", 604_800_000), ("1w", 604_800_000), ("1.5h", 5_400_000), ("2m", 120_000), ("2min", 120_000),
        ("30s", 30_000), ("250ms", 250), (" 5 s ", 5000), ("0", 0), ("-1s", -1000),
        ("1D", 86_400_000),
    ],
)  # fmt: skip
def test_durations(text: str, ms: int) -> None:
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize(("text", "ms"), [("250", 250), (250, 250), ("-1", -1), ("604_800", 604_800), (" 2.0 ", 2)])
def test_a_plain_number_needs_a_name_with_the_unit(text: str | int, ms: int) -> None:
    assert parse_milliseconds(text) == ms
    with pytest.raises(ConfigError, match=r"needs a unit, as in \S+ms or \S+s$"):
        parse_duration_ms(str(text))


@pytest.mark.parametrize("arguments", [{"backoff": "1..5s"}, {"backoff": "1s..60"}, {"max_outage": "600"}])
def test_a_string_in_a_retry_needs_a_unit(arguments: dict[str, str]) -> None:
    with pytest.raises(UsageError, match=f"{next(iter(arguments))}.* needs a unit"):
        Retry(**arguments)


def test_the_interval_of_a_schedule_needs_a_unit_unless_it_is_a_number() -> None:
    assert Schedule("tick", "jobs", every=30).rule == "every 30s"
    with pytest.raises(UsageError, match="every: 30 needs a unit"):
        Schedule("tick", "jobs", every="30")


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("4096", 4096), (4096, 4096), ("1GiB", 1 << 30), ("1g", 1 << 30), ("1GB", 10**9), ("512k", 512 << 10),
        ("512KiB", 512 << 10), ("1kb", 1000), ("1.5MiB", 3 << 19), ("2TiB", 2 << 40), ("1tb", 10**12), ("10b", 10),
    ],
)  # fmt: skip
def test_sizes(text: str | int, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "d", "7 years", "1..5s", "1e3", "0x10", "5s5s", "7d\n8", "٣d", "1,5s", "--1s"])
def test_an_invalid_duration_explains_the_format(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a duration; write for example 7d"):
        parse_duration_ms(text)


def test_a_duration_is_no_size_and_a_size_is_no_duration() -> None:
    with pytest.raises(ConfigError, match="'7d' is not a size; write for example 1GiB"):
        parse_size("7d")
    with pytest.raises(ConfigError, match="is not a duration"):
        parse_duration_ms("1GiB")


@pytest.mark.parametrize("text", ["9" * 25, "9" * 5000, "9" * 500 + ".5", "1." + "5" * 30, "1" + "s" * 10])
def test_endless_numbers_are_refused(text: str) -> None:
    for parse in (parse_size, parse_duration_ms):
        with pytest.raises(ConfigError):
            parse(text)


@pytest.mark.slow
@given(st.text(max_size=30) | st.from_regex(r"[0-9]{1,400}(\.[0-9]{1,400})?[a-z]{0,3}", fullmatch=True))
@settings(deadline=None)
def test_any_text_parses_or_raises_the_typed_error(text: str) -> None:
    for parse in (parse_size, parse_duration_ms):
        with contextlib.suppress(ConfigError):
            assert isinstance(parse(text), int)


def test_readable_formats() -> None:
    assert format_size(100) == "100 B"
    assert format_size(1536) == "1.5 KiB"
    assert format_size(3 << 40) == "3.0 TiB"
