"""Describe the clients that wait until a group's members of the other protocol have left."""

from __future__ import annotations

from typing import Any

from flyq.model.messages.offset import WaitingClients


def waiting_document(waiting: WaitingClients) -> dict[str, Any]:
    clients = [{"client_id": client_id, "host": host} for client_id, host in waiting.clients]
    return {"count": waiting.count, "clients": clients}
