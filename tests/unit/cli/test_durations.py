"""Each option keeps its meaning for a duration without a unit, and says what it understood."""

from __future__ import annotations

import pytest

from flyq.cli.common.durations import option_duration_ms
from flyq.cli.worker.command import _duration_ms


@pytest.mark.parametrize(
    ("text", "unit", "duration_ms", "meaning", "understood"),
    [
        ("3600", "ms", 3_600, "milliseconds", "3.6s"),
        ("3600", "s", 3_600_000, "seconds", "1h"),
        ("604_800_000", "ms", 604_800_000, "milliseconds", "7d"),
        ("0.5", "ms", 0, "milliseconds", "0s"),
    ],
)
def test_a_plain_number_causes_a_warning(capsys, text, unit, duration_ms, meaning, understood) -> None:
    assert option_duration_ms("--for", text, default_unit=unit) == duration_ms
    warning = f"flyq: warning: --for {text} has no unit, so it means {meaning}; write {text}ms or {text}s"
    assert capsys.readouterr() == ("", f"{warning}. It was read as {understood}\n")


@pytest.mark.parametrize("text", ["0", "0.0", "250ms", "1h30m", "PT1H", "7 days"])
def test_zero_and_units_cause_none(capsys, text) -> None:
    option_duration_ms("--for", text)
    assert capsys.readouterr() == ("", "")


def test_a_worker_has_the_same_warning(capsys) -> None:
    assert _duration_ms("--max-outage", "3600") == 3_600
    assert capsys.readouterr().err.endswith("write 3600ms or 3600s. It was read as 3.6s\n")
