"""Describes a broker's clients to one caller. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from flyq.model.messages.clients import ClientFailure, ClientInfo, ClientThrottling, ClientTraffic, FailingClient
from flyq.model.reports.client_list import traffic_rank
from flyq.net.client_activity import KEPT_SECONDS, ClientActivity, Traffic
from flyq.net.client_failures import FailureSeries

MAX_LISTED_TOPICS = 50
"""The limit on one client's written topics in a response, and on its read ones."""

VisibleName = Callable[[int | str], str | None]
"""Returns the name of a topic, given its id or name. None if the id is unknown or the caller may not describe it."""


def describe_client(
    client: ClientActivity, broker_id: int, visible_name: VisibleName, topic: str | None, now: float
) -> ClientInfo | None:
    """Return a client's description, or None if `topic` is given and the client has neither used it nor failed to."""
    writes = _traffic(client.writes, visible_name, topic, now, has_records=True)
    reads = _traffic(client.reads, visible_name, topic, now, has_records=False)
    error_topic = None if client.error_topic is None else visible_name(client.error_topic)
    if topic is not None and not (writes or reads or error_topic == topic):
        return None
    user, client_id, host, protocol, library, version = client.identity
    info = ClientInfo(
        user, client_id, host, protocol, library, version, [broker_id], client.connections, client.total_connections,
        age_ms=_ms(now - client.first_at),
        left_ms=None if client.connections else _ms(now - client.left_at),
        writes=writes[:MAX_LISTED_TOPICS],
        reads=reads[:MAX_LISTED_TOPICS],
        topics_truncated=now < client.truncated_until or max(len(writes), len(reads)) > MAX_LISTED_TOPICS,
    )  # fmt: skip
    if client.quota:
        info.throttling = ClientThrottling(client.quota, _ms(now - client.throttled_at), _ms(client.throttled_seconds))
    if client.error:
        info.last_error = ClientFailure(client.error, client.error_operation, _ms(now - client.error_at), error_topic)
    return info


def describe_failures(
    client: ClientActivity, failures: Mapping[str, FailureSeries], visible_name: VisibleName, now: float
) -> Iterator[FailingClient]:
    """Yield an entry for each cause with which the client keeps failing."""
    user, client_id, host, protocol, library, version = client.identity
    active_at = max(client.joined_at, client.left_at, *(traffic.last_at for traffic in client.writes.values()))
    for cause, series in failures.items():
        has_stopped = client.connections and series.stopped_producer(protocol, f"{library} {version}", active_at, now)
        if has_stopped or series.persists(now):
            topic = None if series.topic is None else visible_name(series.topic)
            error = ClientFailure(series.error, series.operation, _ms(now - series.last_at), topic)
            yield FailingClient(user, client_id, host, protocol, cause, _ms(now - series.first_at), error)


def _traffic(
    topics: Mapping[int, Traffic], visible_name: VisibleName, only: str | None, now: float, *, has_records: bool
) -> list[ClientTraffic]:
    rows = []
    for topic_id, traffic in topics.items():
        name, idle = visible_name(topic_id), now - traffic.last_at
        if name is None or only not in (None, name) or idle > KEPT_SECONDS:
            continue
        byte_rate, record_rate = traffic.rates(now)
        rows.append(row := ClientTraffic(name, traffic.address, _ms(idle), traffic.size, byte_rate))
        if has_records:
            row.records, row.records_per_second = traffic.records, record_rate
    rows.sort(key=traffic_rank)
    return rows


def _ms(seconds: float) -> int:
    return round(seconds * 1000)
