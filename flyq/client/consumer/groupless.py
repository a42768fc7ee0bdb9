"""What only consumers of a group can do: the others say so."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from typing import Any, NoReturn, TypeAlias

from flyq.client.records import ConsumerRecord, OffsetAndMetadata
from flyq.client.retry import Retry
from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition

Handler: TypeAlias = Callable[[ConsumerRecord], Any]
"""A coroutine function, or a plain one (which blocks the event loop unless `run` has an executor)."""


class Groupless:
    """Base of `Consumer`."""

    async def commit(self, offsets: Mapping[TopicPartition, int | OffsetAndMetadata] | None = None) -> None:
        """See `GroupConsumer.commit`."""
        _refuse("commit")

    async def committed(self, *partitions: TopicPartition) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """See `GroupConsumer.committed`."""
        _refuse("committed")

    async def run(
        self,
        handler: Handler,
        *,
        concurrency: int = 64,
        ordering: str = "key",
        retry: Retry | None = None,
        dead_letter_topic: str | None = None,
        shutdown_timeout_ms: int = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
    ) -> None:
        """See `GroupConsumer.run`."""
        _refuse("run")


def _refuse(what: str) -> NoReturn:
    raise UsageError(f"{what} is for consumers of a group: give group_id to client.consumer(...)")
