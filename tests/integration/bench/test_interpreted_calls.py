"""The count of interpreted calls per request."""

from __future__ import annotations

import pytest

from bench import interpreted_calls
from bench.lockstep import ROWS
from bench.options import Options


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("row", "function"),
    [
        ("1n-os-12p/produce-100/secure-quota", "ssl:SSLObject.write"),
        ("1n-os-12p/commit-50/native", "flyq.protocol.codec:encode_message"),
    ],
)
async def test_calls_are_counted_exactly_and_only_outside_the_compiled_core(tmp_path, row, function):
    calls = await interpreted_calls.measure(ROWS[row], Options(tmp_path), waves=3, warm_up=1)
    assert calls[function] == 1
    assert not [name for name in calls if name.startswith("flyq.net.server:")]


def test_a_wrong_path_is_refused(tmp_path, capsys):
    assert interpreted_calls.main([str(tmp_path)]) == 2
    assert "not a source tree" in capsys.readouterr().err
