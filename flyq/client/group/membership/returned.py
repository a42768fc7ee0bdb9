"""Follows what the application does with the records of a poll, for transactions that commit all of them. No I/O.

A transaction that commits while a loop over those records is still running would commit records that have no output
yet. The lists and dicts that the application receives therefore register their iterators.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, ValuesView
from itertools import chain
from operator import length_hint
from typing import Any
from weakref import ref

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.records import AnyRecord
from flyq.model.ids import TopicPartition

_Loops = dict["ref[_Loop]", Iterator[Any]]
"""The iterators that the application still refers to. A loop drops its iterator when it ends, also after `break`."""


class Returned:
    """The records of the latest `getmany` or `batches` step.

    Attributes:
        starts: The offset of the first record in each partition.
        committed_sends: The number of records in the transaction that committed all of them, or None before that.
    """

    def __init__(self, records: dict[AssignedPartition, list[AnyRecord]], count: int) -> None:
        self.starts = {owned: found[0].offset for owned, found in records.items()}
        self.count = count
        self.committed_sends: int | None = None
        self._loops: _Loops = {}

    def watch_list(self, records: list[AnyRecord]) -> list[AnyRecord]:
        watched = _WatchedList(records)
        watched.loops = self._loops
        return watched

    def watch_dict(self, records: dict[TopicPartition, list[AnyRecord]]) -> dict[TopicPartition, list[AnyRecord]]:
        watched = _WatchedDict({tp: self.watch_list(found) for tp, found in records.items()})
        watched.loops = self._loops
        return watched

    @property
    def has_unfinished_loop(self) -> bool:
        return any(map(length_hint, self._loops.copy().values()))  # a copy, for the threads of `flyq.sync`


class _Loop(chain[Any]):
    """An iterator that allows weak references. Unlike a generator, it runs no Python code for each record."""

    __slots__ = ("__weakref__",)


def _registered(iterator: Iterator[Any], loops: _Loops) -> Iterator[Any]:
    loop = _Loop(iterator)
    loops[ref(loop, loops.pop)] = iterator
    return loop


class _WatchedList(list[Any]):
    __slots__ = ("loops",)

    loops: _Loops

    def __iter__(self) -> Iterator[Any]:
        return _registered(super().__iter__(), getattr(self, "loops", {}))

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)


class _WatchedDict(dict[Any, Any]):
    __slots__ = ("loops",)

    loops: _Loops

    def __iter__(self) -> Iterator[Any]:
        return _registered(super().__iter__(), getattr(self, "loops", {}))

    def items(self) -> Any:
        return _Items(self)

    def values(self) -> Any:
        return _Values(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (list(self.items()),)


class _Items(ItemsView[Any, Any]):
    """Unlike a dict's own view, this iterates with the dict's `__iter__`."""

    def __reversed__(self) -> Iterator[Any]:
        return iter(list(self)[::-1])


class _Values(ValuesView[Any]):
    def __reversed__(self) -> Iterator[Any]:
        return iter(list(self)[::-1])
