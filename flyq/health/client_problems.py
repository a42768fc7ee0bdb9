"""Merges the brokers' problems with clients into the notices of `flyq doctor` and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.health import codes
from flyq.health.finding import Finding, Subject, broker_subject
from flyq.model.errors import FlyqError
from flyq.model.messages.clients import ClientProblemsResponse, FailingClient
from flyq.model.reports.limits import fair_share
from flyq.model.security import ANONYMOUS

LOGIN, PERMISSION, SIZE, INVALID, FENCED = "login", "permission", "size", "invalid", "fenced"
MAX_LISTED_CLIENTS = 20
CONNECTION_ADVICE = "restart the client that leaks connections, or raise limits.max_connections"

_TEXTS = {
    LOGIN: ("cannot log in", "update its password or token; the audit log names the user"),
    PERMISSION: ("lacks a permission", "add the ACL; the audit log names the denied resource"),
    SIZE: ("sends oversized records", "send smaller records or batches, or raise the topic's max.message.bytes"),
    INVALID: ("sends invalid records", "the client's log says why the topic refuses them"),
    FENCED: ("is fenced", "give each process its own transactional id or instance id, and restart the client"),
}
_OTHER_TEXTS = ("keeps failing", "see the client's log")  # for a cause that a later release reports


class ClientNotice(NamedTuple):
    """Information that leaves the cluster healthy. `client` is set if it concerns one client."""

    finding: Finding
    client: FailingClient | None = None


def longest_failing(clients: list[FailingClient]) -> list[FailingClient]:
    """Select the clients to list, so that many with one cause do not hide the other causes."""
    return fair_share(sorted(clients, key=lambda it: -it.for_ms), lambda it: it.cause, MAX_LISTED_CLIENTS)


def client_notices(results: Mapping[int, ClientProblemsResponse | FlyqError]) -> list[ClientNotice]:
    """Return the notices of the brokers that responded. A client that fails on several is listed once."""
    responses = {broker: it for broker, it in sorted(results.items()) if not isinstance(it, FlyqError)}
    notices = [
        ClientNotice(Finding(codes.CONNECTION_LIMIT, broker_subject(broker), it.connections, CONNECTION_ADVICE))
        for broker, it in responses.items()
        if it.connections
    ]
    reported = sorted((client for it in responses.values() for client in it.failing), key=lambda it: it.for_ms)
    clients = {(it.user, it.client_id, it.host, it.protocol, it.cause): it for it in reported}
    listed = longest_failing(list(clients.values()))
    notices += map(_notice, listed)
    if more := max([len(clients) - len(listed), *(it.total - len(it.failing) for it in responses.values())]):
        reason = f"at least {more} more keep failing"
        notices.append(
            ClientNotice(Finding(codes.CLIENT_FAILING, "other clients", reason, "see flyq admin clients list"))
        )
    return notices


def _notice(client: FailingClient) -> ClientNotice:
    problem, advice = _TEXTS.get(client.cause, _OTHER_TEXTS)
    error, seconds = client.error, client.for_ms // 1000
    who = "the client" if client.user == ANONYMOUS else client.user
    topic = f" of {error.topic}" if error.topic else ""
    duration = f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"
    reason = f"{who} at {client.host} {problem}: {error.name} in {error.operation}{topic}, first {duration} ago"
    subject = Subject("client", client.client_id or f"without an id ({client.protocol})")
    return ClientNotice(Finding(codes.CLIENT_FAILING, subject, reason, advice), client)
