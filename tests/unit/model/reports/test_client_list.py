"""Merging the brokers' lists of clients."""

from __future__ import annotations

import pytest

from flyq.model.errors import BrokerUnreachable, FlyqError, NotAuthorized
from flyq.model.messages.clients import ClientFailure, ClientInfo, ClientThrottling, ClientTraffic, ListClientsResponse
from flyq.model.reports.client_list import merge_clients, omissions


def client(name, broker, rate, ago=0, **fields):
    return ClientInfo(
        "User:ann", name, "h", "flyq", "flyq", "1", [broker], age_ms=ago,
        writes=[ClientTraffic("t", f"h:{broker}", ago, 10, rate, 1, 0.5)], throttling=ClientThrottling("q", ago, 3),
        last_error=ClientFailure(f"Error{broker}", "produce", ago), **fields,
    )  # fmt: skip


def test_a_client_of_two_brokers_is_ranked_by_its_sum():
    first = ListClientsResponse([client("single", 1, 3.0), client("spread", 1, 2.0, ago=9, left_ms=5)], 7, True)
    found = merge_clients({1: first, 2: ListClientsResponse([client("spread", 2, 2.0, connections=1)], 1)}, 1)
    [info] = found.clients
    assert (info.brokers, info.connections, info.left_ms, info.age_ms) == ([1, 2], 1, None, 9)
    assert info.writes == [ClientTraffic("t", "h:2", 0, 20, 4.0, 2, 1.0)]
    assert (info.last_error.name, info.throttling) == ("Error2", ClientThrottling("q", 0, 6))
    assert omissions(found) == {"clients_left_out": 6, "overflowed": True}


def test_a_failed_broker_is_named_and_the_rest_is_listed():
    found = merge_clients({1: FlyqError("down"), 2: ListClientsResponse([client("a", 2, 1.0)], 1)}, 9)
    assert len(found.clients) == 1
    assert found.unavailable_brokers[1].message == "down"


def test_a_refusal_is_raised_although_a_broker_is_down():
    with pytest.raises(NotAuthorized):
        merge_clients({1: BrokerUnreachable(), 2: NotAuthorized()}, 9)
