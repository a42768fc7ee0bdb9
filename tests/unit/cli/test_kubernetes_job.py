"""When the chart's Jobs stop waiting for brokers."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.cli.kubernetes import command
from flyq.model.errors import RequestTimedOut


def cluster(*states):
    """Each state is the numbers of live and fenced brokers in one response."""
    responses = [Mock(brokers=[Mock(fenced=False)] * live + [Mock(fenced=True)] * fenced) for live, fenced in states]
    client = Mock(admin=Mock(describe_cluster=AsyncMock(side_effect=responses)))
    return Mock(connect_admin=lambda: nullcontext(client))


@pytest.mark.parametrize(("live", "fenced"), [(2, 1), (1, 1), (4, 2)])
async def test_a_job_runs_with_a_pod_or_zone_down(monkeypatch, capsys, live, fenced):
    monkeypatch.setattr(command, "_GRACE_SECONDS", 0)
    await command._wait_for_brokers(cluster((live, fenced)), live + fenced, 600)
    assert f"only {live} of {live + fenced} brokers are live" in capsys.readouterr().err


@pytest.mark.parametrize("state", [(2, 0), (1, 2)], ids=["unregistered", "most are down"])
async def test_a_job_does_not_run(state):
    with pytest.raises(RequestTimedOut):
        await command._wait_for_brokers(cluster(state), 3, 0)


async def test_a_job_waits_for_a_broker_that_is_starting(monkeypatch, capsys):
    monkeypatch.setattr(command, "_RETRY_SECONDS", 0)
    await command._wait_for_brokers(cluster((2, 1), (3, 0)), 3, 600)
    assert "warning" not in capsys.readouterr().err
