"""Whom a broker's certificate names (RF15): the URI `flyq://<cluster id>/node/<node id>` among its alternative names.

So a certificate of another cluster, or of another broker, is told apart even when one authority signed both. Addresses
are no part of an identity: a broker may move.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from flyq.model.limits import MAX_CLUSTER_ID, MAX_NODE_ID

_IDENTITY = re.compile(r"flyq://([A-Za-z0-9._~-]+)/node/(0|[1-9][0-9]{0,9})")


class Identity(NamedTuple):
    """Whom a certificate names."""

    cluster_id: str
    node_id: int

    def __str__(self) -> str:
        return f"flyq://{self.cluster_id}/node/{self.node_id}"


def parse_identity(uri: str) -> Identity | None:
    """The identity that a URI names; None for any other text."""
    found = _IDENTITY.fullmatch(uri)
    if found is None or len(found[1]) > MAX_CLUSTER_ID or int(found[2]) > MAX_NODE_ID:
        return None
    return Identity(found[1], int(found[2]))
