"""The values of a write's `acks`, which are Kafka's (L6)."""

from __future__ import annotations

from typing import Final

ACKS_NONE: Final = 0
"""The write gets no response."""
ACKS_LEADER: Final = 1
"""The response waits for the leader's write."""
ACKS_ALL: Final = -1
"""The response waits for all in-sync replicas."""
