"""Remembers when a broker last served each transactional id, whichever connection it was on (T1)."""

from __future__ import annotations

from collections import OrderedDict

from flyq.model.limits import MAX_TRANSACTIONAL_IDS


class ServedIds:
    """A bounded map from transactional ids to Raft indexes. Forgetting and hash collisions only raise an index."""

    def __init__(self) -> None:
        self._indexes: OrderedDict[int, int] = OrderedDict()
        self._forgotten_index = 0

    def add(self, transactional_id: bytes, index: int) -> None:
        """Record a response at Raft `index`."""
        key = hash(transactional_id)
        self._indexes[key] = max(index, self._indexes.get(key, 0))
        self._indexes.move_to_end(key)
        if len(self._indexes) > MAX_TRANSACTIONAL_IDS:
            self._forgotten_index = max(self._forgotten_index, self._indexes.popitem(last=False)[1])

    def last_index(self, transactional_id: bytes) -> int:
        """Return an upper bound for the index of the id's last response."""
        return self._indexes.get(hash(transactional_id), self._forgotten_index)
