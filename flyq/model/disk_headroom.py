"""The disk space that a move, restore or import may use."""

from __future__ import annotations

from flyq.model.limits import GIB
from flyq.model.messages.broker import DescribeBrokerResponse

_HEADROOM_FRACTION, _MAX_HEADROOM = 0.05, GIB


def usable_bytes(broker: DescribeBrokerResponse) -> int | None:
    """Return the free space without a headroom for metadata and new records, or None if it is unknown."""
    if broker.disk_total <= 0:
        return None
    return broker.disk_free - min(int(broker.disk_total * _HEADROOM_FRACTION), _MAX_HEADROOM)
