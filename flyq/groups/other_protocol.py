"""Which joins wait for the members that use the other protocol, and the errors that tell them so (O11)."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.metadata.image.group_image import GroupState
from flyq.model.errors import BrokerBusy
from flyq.model.messages.group import CONSUMER, OTHER_PROTOCOL

MAX_WAITING_CLIENTS = 10_000
"""Limit on each kind of entry that a broker keeps in memory for waiting clients. Further clients wait all the same."""
WAITING_SECONDS = 10.0
"""A client counts as waiting for this long after its last join, which covers the backoff of Kafka's clients."""

FOR_CLASSIC_MEMBERS = "waiting until the members that use Kafka's classic protocol have left the group"
FOR_OTHER_MEMBERS = "waiting until the members that use KIP-848 or FlyQ's protocol have left the group"
FOR_INSTANCE = "waiting because a client that uses KIP-848 or FlyQ's protocol has taken over this instance id"

_STREAMS = b"stream"
"""Kafka Streams has the protocol type of consumers, but shares a group with one only by mistake."""


def waiting_error(reason: str) -> BrokerBusy:
    """Return the error for a join that must wait. A native client retries after `BrokerBusy`."""
    return BrokerBusy(reason, {OTHER_PROTOCOL: True})


def is_consumer(protocol_type: bytes, protocols: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether a classic client with these (name, metadata) pairs is a plain consumer."""
    return protocol_type == CONSUMER and any(name != _STREAMS for name, _ in protocols)


def has_only_consumers(group: GroupState) -> bool:
    """Return whether the group's members, if any, are plain consumers.

    One classic member stands for all, because they have the same protocol type and a protocol in common.
    """
    member = next(iter(group.members.values()), None)
    if member is None or member.classic is None or group.classic is None:
        return not group.share
    return is_consumer(group.classic.protocol_type, member.classic.protocols)
