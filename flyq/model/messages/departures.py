"""Messages that list the members that have recently left a group."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.messages.core import Message
from flyq.model.messages.group import GroupId
from flyq.model.messages.offset import GroupResult

MAX_GROUPS = 100
"""The full histories of this many groups fit in one response."""

LEFT = "left"
LEFT_TEMPORARILY = "left temporarily"
SESSION_TIMEOUT = "session timeout"
REBALANCE_TIMEOUT = "rebalance timeout"
REPLACED = "replaced"
REMOVED = "removed"
UNKNOWN = "unknown"
TIMEOUTS = (SESSION_TIMEOUT, REBALANCE_TIMEOUT)

# -- describe_departures (90) -----------------------------------------------------------------------------


class DescribeDeparturesRequest(Message):
    """Asks a broker for the departures that it has seen as the coordinator of these groups."""

    groups: Annotated[list[GroupId], Meta(max_length=MAX_GROUPS)]


class Departure(Message):
    """The end of a membership.

    Attributes:
        at_ms: The time by the coordinator's clock.
        host: The `host:port` from which the member joined.
        reason: `left`, `left temporarily`, `session timeout`, `rebalance timeout`, `replaced`, `removed` or `unknown`.
        client_reason: The client's own explanation, if it sent one.
    """

    at_ms: int
    member: bytes
    instance: bytes | None
    client_id: str
    host: str
    reason: str
    client_reason: str = ""


class GroupDepartures(GroupResult):
    """A group's departures, newest first."""

    departures: list[Departure] = field(default_factory=list)


class DescribeDeparturesResponse(Message):
    """One result per group, in request order."""

    groups: list[GroupDepartures] = field(default_factory=list)
