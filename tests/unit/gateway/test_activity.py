"""`GET /v1/activity`."""

import json
from types import SimpleNamespace

import pytest

from flyq.gateway.rest import cluster
from flyq.model.errors import BrokerUnreachable
from flyq.model.messages.history import EventInfo


async def test_an_event_has_the_time_at_which_it_was_first_seen():
    async def history(request, samples):
        times = {1: 9_000, 2: 1_000, 3: 1_002}
        return {n: SimpleNamespace(events=[EventInfo(at, "topics", "created: t", index=4)]) for n, at in times.items()}

    response = await cluster.RestCluster.activity(SimpleNamespace(_history=history), SimpleNamespace(query={}))
    assert [event["at_ms"] for event in json.loads(response.body)["events"]] == [1_000]


async def test_events_over_the_limit_are_counted():
    async def history(request, samples):
        return {1: SimpleNamespace(events=[EventInfo(at, "slow", "fetch") for at in range(5)])}

    request = SimpleNamespace(query={"limit": "2"})
    body = json.loads((await cluster.RestCluster.activity(SimpleNamespace(_history=history), request)).body)
    assert ([event["at_ms"] for event in body["events"]], body["events_left_out"]) == ([4, 3], 3)


@pytest.mark.parametrize("route", ["activity", "history", "dead_letters"])
async def test_a_broker_without_a_response_is_listed(route):
    async def history(request, **sections):
        return {1: SimpleNamespace(events=[], samples=[], sample_ms=1, dead_letters=[]), 2: BrokerUnreachable("down")}

    response = await getattr(cluster.RestCluster, route)(SimpleNamespace(_history=history), SimpleNamespace(query={}))
    assert json.loads(response.body)["unavailable_brokers"] == [{"broker_id": 2, "reason": "down"}]
