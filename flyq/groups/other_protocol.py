"""Which joins wait for the members that use the other protocol, and the errors that tell them so (O11)."""

from __future__ import annotations

from flyq.model.errors import BrokerBusy
from flyq.model.messages.group import OTHER_PROTOCOL

MAX_WAITING_CLIENTS = 10_000
"""Limit on each kind of entry that a broker keeps in memory for waiting clients. Further clients wait all the same."""
WAITING_SECONDS = 10.0
"""A client counts as waiting for this long after its last join, which covers the backoff of Kafka's clients."""

FOR_CLASSIC_MEMBERS = "waiting until the members that use Kafka's classic protocol have left the group"
FOR_OTHER_MEMBERS = "waiting until the members that use KIP-848 or FlyQ's protocol have left the group"
FOR_INSTANCE = "waiting because a client that uses KIP-848 or FlyQ's protocol has taken over this instance id"


def waiting_error(reason: str) -> BrokerBusy:
    """Return the error for a join that must wait. A native client retries after `BrokerBusy`."""
    return BrokerBusy(reason, {OTHER_PROTOCOL: True})
