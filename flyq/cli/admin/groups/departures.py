"""The recent departures in `flyq admin groups describe`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from flyq.cli.common.output import Column
from flyq.model.errors import FlyqError
from flyq.model.inputs.times import format_time_ms
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.departures import TIMEOUTS, Departure
from flyq.model.reports.departures import departure_document, reason_text

if TYPE_CHECKING:
    from flyq.client.admin.departures import Departures

_WARNING_MS = 3_600_000

DEPARTURE_COLUMNS = (
    Column("GROUP", "group"),
    Column("DEPARTED", "at_ms", format_time_ms),
    Column("CLIENT", "client_id"),
    Column("HOST", "host"),
    Column("REASON", "reason"),
    Column("CLIENT'S REASON", "client_reason", lambda text: text or "-"),
)


def departure_fields(found: list[Departure] | FlyqError) -> dict[str, Any]:
    """Return a group's JSON field, which is null if the departures are unknown."""
    return {"departures": None if isinstance(found, FlyqError) else [departure_document(it) for it in found]}


def departure_notes(departures: Departures, now_ms: int) -> Iterator[str]:
    """Name the clients that have recently timed out, or left repeatedly over one connection, unlike in a restart.

    Only a timeout is a warning. A slow member that leaves can look like a program that closes its consumer.
    """
    for group, found in departures.items():
        if isinstance(found, FlyqError):
            yield f"warning: {id_text(group)}: its departures are unknown: {found.message}"
            continue
        by_client: dict[tuple[str, str], list[Departure]] = {}
        for departure in found:
            if now_ms - departure.at_ms < _WARNING_MS:
                by_client.setdefault((departure.client_id, departure.host), []).append(departure)
        for (client_id, host), (latest, *earlier) in by_client.items():
            if earlier or latest.reason in TIMEOUTS:
                times = f"{len(earlier) + 1} times" if earlier else "once"
                level = "warning" if any(it.reason in TIMEOUTS for it in (latest, *earlier)) else "note"
                yield (
                    f"{level}: {id_text(group)}: client {client_id!r} at {host} departed {times} in the last hour; "
                    f"latest reason: {reason_text(latest)}"
                )
