"""Knows whether this broker has the libraries of the `schema` extra. Their absence is an outage, not a refusal."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from flyq.broker.services.registry.follower import POLL_SECONDS, SchemaFollower
from flyq.broker.services.registry.topic import is_made_for_flyq
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError, NotAvailable, UsageError
from flyq.registry.checker import SchemaChecker
from flyq.schema.definition import Definition, SchemaType

LACKS_EXTRA = "lacks_extra"
"""The detail of a `NotAvailable` that lasts until an operator acts."""
_RECHECK_SECONDS = 30.0
_SAMPLE = Definition(SchemaType.AVRO, '"null"')


@contextlib.contextmanager
def needing_libraries(broker_id: int) -> Iterator[None]:
    """Turn the checker's `UsageError` into `NotAvailable`, so that clients wait, and blame no record."""
    try:
        yield
    except UsageError as error:
        raise NotAvailable(f"broker {broker_id} cannot parse schemas: {error.message}", {LACKS_EXTRA: True}) from None


class LibraryCheck:
    """Parses one schema once the cluster uses FlyQ's registry, because any broker can become its leader.

    Attributes:
        problem: Why this broker cannot parse schemas, or "".
    """

    def __init__(self, broker_id: int, follower: SchemaFollower, checker: SchemaChecker) -> None:
        self._broker_id, self._follower, self._checker = broker_id, follower, checker
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self.problem = ""

    def changed(self, *_: object) -> None:
        """Follow a change of the metadata, after the follower has."""
        if self._task is None and self._follower.exists and not self._is_stopped:
            self._task = start_loop("flyq-schema-libraries", self._check)

    async def _check(self) -> None:
        while True:
            await asyncio.sleep(_RECHECK_SECONDS if self.problem else POLL_SECONDS)
            if not self._is_used():
                self.problem = ""
                continue
            try:
                with needing_libraries(self._broker_id):
                    await self._checker.parse(_SAMPLE)
            except FlyqError as error:
                self.problem = error.message if LACKS_EXTRA in error.details else self.problem
            else:
                self.problem = ""
                return

    def _is_used(self) -> bool:
        """The topic stays empty if its first leader lacks the libraries."""
        follower, topic = self._follower, self._follower.topic()
        return follower.state.is_claimed or (topic is not None and follower.offset == 0 and is_made_for_flyq(topic))

    async def stop(self) -> None:
        """Stop checking."""
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
