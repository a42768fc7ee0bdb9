"""`flyq consume -g`: consume as a group member, or with manual assignment (-p) and group offsets."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import click

from flyq.cli.common.offset_spec import From, OffsetSpec
from flyq.host.console.hangup import treat_hangup_as_sigterm
from flyq.model.errors import FlyqError, UsageError
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.client.consumer.consumer import Consumer
    from flyq.client.consumer.lag import OffsetLag
    from flyq.client.options import AutoOffsetReset, IsolationLevel

    MeasureLag = Callable[[Mapping[TopicPartition, int]], Awaitable[Mapping[TopicPartition, OffsetLag | FlyqError]]]

_RESET: dict[From, AutoOffsetReset] = {From.STORED: "earliest", From.START: "earliest", From.END: "latest"}


def check_spec(spec: OffsetSpec) -> None:
    """Raise `UsageError` for a start position that would override the group's committed offsets."""
    if spec.kind not in _RESET:
        raise UsageError(
            "with -g, -o takes stored, start or end; use flyq admin groups reset-offsets to change committed offsets"
        )


def group_consumer(
    client: Client,
    tps: Sequence[TopicPartition],
    group: bytes,
    instance: str | None,
    spec: OffsetSpec,
    *,
    manual_assignment: bool,
    commit: bool,
    isolation_level: IsolationLevel = "read_committed",
) -> Consumer:
    """Create a consumer that subscribes to the topics of `tps` or, with `manual_assignment`, is assigned `tps`."""
    topics = [] if manual_assignment else list(dict.fromkeys(tp.topic for tp in tps))
    return client.consumer(
        *topics,
        partitions=tps if manual_assignment else (),
        group_id=group,
        group_instance_id=instance,
        enable_auto_commit=commit,
        auto_offset_reset=_RESET[spec.kind],
        isolation_level=isolation_level,
    )


@asynccontextmanager
async def until_sigterm() -> AsyncIterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the consumer commits its offsets and leaves the group."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    terminated = False

    def stop() -> None:
        nonlocal terminated
        terminated = True
        if task is not None:
            task.cancel()

    loop.add_signal_handler(signal.SIGTERM, stop)
    treat_hangup_as_sigterm()
    try:
        yield
    except asyncio.CancelledError:
        if terminated:
            raise click.Abort from None
        raise
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


class GroupEnd:
    """Detects when the whole group has reached the end offsets taken at the start of the command.

    Partitions that are not assigned to this consumer are checked by their committed offsets.
    """

    def __init__(
        self,
        consumer: Consumer,
        starts: Mapping[TopicPartition, int],
        ends: Mapping[TopicPartition, int],
        measure_lag: MeasureLag,
    ):
        self._consumer = consumer
        self._measure_lag = measure_lag
        self._ends = {tp: end for tp, end in ends.items() if end > starts[tp]}
        self._committed: dict[TopicPartition, int] = {}

    async def is_reached(self) -> bool:
        """Return whether every partition has reached its end offset. Finished partitions are not checked again."""
        assigned = self._consumer.assignment
        await self._remove_finished([tp for tp in self._ends if tp in assigned])
        others = [tp for tp in self._ends if tp not in assigned]
        if others:
            await self._remove_committed(others)
        return not self._ends

    async def _remove_committed(self, others: Sequence[TopicPartition]) -> None:
        behind: dict[TopicPartition, int] = {}
        for tp, committed in (await self._consumer.committed(*others)).items():
            if committed is not None and committed.offset >= self._ends[tp]:
                del self._ends[tp]
            elif committed is not None:
                # If the committed offset has stopped moving, only transaction markers and aborted records may be left.
                # Measuring the lag detects this, because the lag excludes them.
                if self._committed.get(tp) == committed.offset:
                    behind[tp] = committed.offset
                self._committed[tp] = committed.offset
        for tp, found in (await self._measure_lag(behind)).items():
            if not isinstance(found, FlyqError) and found.end - found.lag >= self._ends[tp]:
                del self._ends[tp]

    async def _remove_finished(self, assigned: Iterable[TopicPartition]) -> None:
        for tp in assigned:
            try:
                if await self._consumer.position(tp) >= self._ends[tp]:
                    del self._ends[tp]
            except UsageError:
                continue  # the partition was just reassigned to another member
