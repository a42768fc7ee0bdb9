"""Formats the departures of a group's members for the log, commands and HTTP."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from flyq.model.messages.departures import Departure
from flyq.model.names import group_text, member_text


def departure_document(departure: Departure) -> dict[str, Any]:
    instance = None if departure.instance is None else group_text(departure.instance)
    return asdict(departure) | {"member": member_text(departure.member), "instance": instance}


def reason_text(departure: Departure) -> str:
    return f"{departure.reason} ({departure.client_reason!r})" if departure.client_reason else departure.reason
