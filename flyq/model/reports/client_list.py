"""Merge the brokers' lists of their clients into that of the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from flyq.model.errors import FlyqError, NotAuthorized, UnknownTopic
from flyq.model.messages.clients import MAX_LIMIT, ClientInfo, ClientTraffic, ListClientsRequest, ListClientsResponse

_EXTRA_CLIENTS = 100
_IDENTITY = attrgetter("user", "client_id", "host", "protocol", "library", "version")
_AGO = attrgetter("ago_ms")


class ClientList(Struct, frozen=True):
    """The clients of a cluster.

    Attributes:
        clients: The clients, busiest first.
        clients_left_out: At least this many less busy clients are not listed.
        overflowed: In the last ten minutes, a broker dropped clients or their topics to limit its memory.
        unavailable_brokers: The error of each broker whose clients are missing, by broker ID.
    """

    clients: list[ClientInfo]
    clients_left_out: int
    overflowed: bool
    unavailable_brokers: dict[int, FlyqError]


def request_for(topic: str | None, limit: int) -> ListClientsRequest:
    """Return the request for each broker. It asks for more, because a client's rank differs between brokers."""
    return ListClientsRequest(topic, min(limit + _EXTRA_CLIENTS, MAX_LIMIT))


def merge_clients(results: Mapping[int, ListClientsResponse | FlyqError], limit: int) -> ClientList:
    """Combine the brokers' responses. If there is none, raise the most specific of their errors."""
    responses = [result for result in results.values() if not isinstance(result, FlyqError)]
    errors = {broker: result for broker, result in results.items() if isinstance(result, FlyqError)}
    if errors and not responses:
        raise max(errors.values(), key=lambda error: isinstance(error, NotAuthorized | UnknownTopic))
    parts: dict[tuple[str, ...], list[ClientInfo]] = {}
    for response in responses:
        for client in response.clients:
            parts.setdefault(_IDENTITY(client), []).append(client)
    clients = sorted(map(_merge_client, parts.values()), key=client_rank)[:limit]
    total = max([len(parts), *(response.total for response in responses)])
    return ClientList(clients, total - len(clients), any(response.overflowed for response in responses), errors)


def omissions(found: ClientList) -> dict[str, object]:
    """Return the JSON fields that say what a list lacks."""
    fields: dict[str, object] = {"clients_left_out": found.clients_left_out, "overflowed": found.overflowed}
    if errors := found.unavailable_brokers:
        fields["unavailable_brokers"] = [{"broker_id": key, "reason": error.message} for key, error in errors.items()]
    return fields


def traffic_rank(traffic: ClientTraffic) -> tuple[float, int]:
    """Return the key that sorts the busiest topic first."""
    return -traffic.bytes_per_second, -traffic.bytes


def client_rank(client: ClientInfo) -> tuple[float, int, bool, int]:
    """Return the key that sorts the busiest client first. Of idle ones, those with an error come first."""
    rate, total = 0.0, 0
    for traffic in (*client.writes, *client.reads):
        rate, total = rate + traffic.bytes_per_second, total + traffic.bytes
    return -rate, -total, client.last_error is None, -1 if client.left_ms is None else client.left_ms


def _merge_client(parts: list[ClientInfo]) -> ClientInfo:
    if len(parts) == 1:
        return parts[0]
    left = [part.left_ms for part in parts if part.left_ms is not None]
    delays = [part.throttling for part in parts if part.throttling is not None]
    return replace(
        parts[0],
        brokers=sorted(broker for part in parts for broker in part.brokers),
        connections=sum(part.connections for part in parts),
        total_connections=sum(part.total_connections for part in parts),
        age_ms=max(part.age_ms for part in parts),
        left_ms=min(left) if len(left) == len(parts) else None,
        writes=_merge_traffic(traffic for part in parts for traffic in part.writes),
        reads=_merge_traffic(traffic for part in parts for traffic in part.reads),
        topics_truncated=any(part.topics_truncated for part in parts),
        throttling=replace(min(delays, key=_AGO), total_ms=sum(it.total_ms for it in delays)) if delays else None,
        last_error=min((part.last_error for part in parts if part.last_error is not None), key=_AGO, default=None),
    )


def _merge_traffic(parts: Iterable[ClientTraffic]) -> list[ClientTraffic]:
    topics: dict[str, ClientTraffic] = {}
    for part in sorted(parts, key=attrgetter("idle_ms")):
        if (total := topics.get(part.topic)) is None:
            topics[part.topic] = replace(part)
            continue
        total.bytes += part.bytes
        total.bytes_per_second += part.bytes_per_second
        if total.records is not None and total.records_per_second is not None:
            total.records += part.records or 0
            total.records_per_second += part.records_per_second or 0
    return sorted(topics.values(), key=traffic_rank)
