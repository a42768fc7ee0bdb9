"""Callbacks for changes to a group member's assignment."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol, TypeAlias

from flyq.client.coroutines import run_callback
from flyq.model.ids import TopicPartition


class RebalanceListener:
    """Callbacks for assignment changes. Pass an instance to `client.consumer(..., listener=...)`.

    Methods may be plain or coroutine functions. They are called one at a time. Once one has raised, the consumer
    delivers no more records and raises `ListenerFailed`.
    """

    def on_partitions_assigned(self, partitions: list[TopicPartition]) -> Any:
        """Called before any record of newly assigned partitions is returned. It may call `seek`.

        Args:
            partitions: The added partitions, not the whole assignment.
        """

    def on_partitions_revoked(self, partitions: list[TopicPartition]) -> Any:
        """Called before partitions are released, once their delivered records are processed. It may call `commit`.

        Args:
            partitions: The partitions that are released when this method returns.
        """

    def on_partitions_lost(self, partitions: list[TopicPartition]) -> Any:
        """Called when partitions may already belong to another member. Discard their state; commits would fail.

        Args:
            partitions: The lost partitions.
        """


class _OnAssigned(Protocol):
    def on_partitions_assigned(self, partitions: list[TopicPartition], /) -> object: ...


class _OnRevoked(Protocol):
    def on_partitions_revoked(self, partitions: list[TopicPartition], /) -> object: ...


class _OnLost(Protocol):
    def on_partitions_lost(self, partitions: list[TopicPartition], /) -> object: ...


Listener: TypeAlias = _OnAssigned | _OnRevoked | _OnLost
"""A `RebalanceListener`, or any other object with at least one of its methods."""


async def call(listener: Any, name: str, partitions: Iterable[TopicPartition]) -> None:
    """Call the listener's method `name`, if the listener defines it."""
    method = getattr(listener, name, None)
    if method is not None:
        await run_callback(method, sorted(partitions))
