"""Builds a `ReplicationState`, whose collaborators have no defaults."""

from __future__ import annotations

from typing import Any

from flyq.metadata.image.image import MetadataImage
from flyq.replica.core.lease import Lease
from flyq.replica.core.peer_restarts import PeerRestarts
from flyq.replica.core.state import ReplicationState


def replication_state(me: int, image: MetadataImage, **arguments: Any) -> ReplicationState:
    """The state of a broker's first incarnation, whose disk has room and whose lease has not been granted."""
    defaults = {
        "lease": Lease(1),
        "peer_restarts": PeerRestarts(me),
        "admit": lambda size: True,
        "write_refused": lambda error: None,
    }
    return ReplicationState(me, 1, image, **defaults | arguments)
