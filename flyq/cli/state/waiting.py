"""Describe the clients that wait until a group's members of the other protocol have left."""

from __future__ import annotations

from typing import Any

from flyq.model.messages.offset import WaitingClients


def waiting_document(waiting: WaitingClients) -> dict[str, Any]:
    clients = [{"client_id": client_id, "host": host} for client_id, host in waiting.clients]
    return {"count": waiting.count, "clients": clients}


def waiting_text(waiting: WaitingClients) -> str:
    subject = "1 client is" if waiting.count == 1 else f"{waiting.count} clients are"
    names = ", ".join(f"{client_id!r} at {host}" for client_id, host in waiting.clients)
    more = f" and {unlisted} more" if (unlisted := waiting.count - len(waiting.clients)) else ""
    return f"{subject} waiting until the members that use the other protocol have left: {names}{more}"
