"""A broker selects its recent history by its own clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from flyq.broker.monitoring.history import History
from flyq.model.messages.history import DescribeHistoryRequest
from flyq.model.request import Peer, ServiceRequest
from flyq.telemetry.metrics import Metrics


@pytest.mark.parametrize(("last_ms", "expected"), [(10_000, [95_000]), (0, [80_000, 95_000])])
async def test_a_duration_replaces_the_time_of_the_asking_broker(last_ms: int, expected: list[int]) -> None:
    entries: Any = [SimpleNamespace(at_ms=at_ms) for at_ms in (60_000, 80_000, 95_000)]
    events: Any = SimpleNamespace(since=lambda since_ms: [it for it in entries if it.at_ms >= since_ms])
    lag: Any = None
    history = History(1, Metrics(), events, lag, lambda: 100_000)
    history._samples.extend(entries)
    response = (await history.describe(ServiceRequest(Peer(), DescribeHistoryRequest(70_000, last_ms=last_ms)))).message
    assert [it.at_ms for it in response.samples] == [it.at_ms for it in response.events] == expected
