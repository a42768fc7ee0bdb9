"""A broker's identity: the URI SAN `flyq://<cluster id>/node/<node id>` in its certificate (RF15).

The URI distinguishes clusters and brokers that share a CA. It contains no address, so a broker's address may change.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from flyq.model.limits import MAX_CLUSTER_ID, MAX_NODE_ID

_IDENTITY = re.compile(r"flyq://([A-Za-z0-9._~-]+)/node/(0|[1-9][0-9]{0,9})")


class Identity(NamedTuple):
    """The broker that a certificate identifies."""

    cluster_id: str
    node_id: int

    def __str__(self) -> str:
        return f"flyq://{self.cluster_id}/node/{self.node_id}"


def parse_identity(uri: str) -> Identity | None:
    """Parse a broker URI. Return None for any other text."""
    found = _IDENTITY.fullmatch(uri)
    if found is None or len(found[1]) > MAX_CLUSTER_ID or int(found[2]) > MAX_NODE_ID:
        return None
    return Identity(found[1], int(found[2]))
