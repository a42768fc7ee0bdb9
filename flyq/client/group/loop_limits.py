"""The conditions under which the compiled loop of `_runner.pyx` goes on to the next record."""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable
from contextvars import Context

import msgspec

from flyq.client.records import ConsumerRecord


class LoopLimits(msgspec.Struct):
    """The loop stops as soon as one of these is reached.

    Attributes:
        deadline: A time on the boot clock.
        unchanged: Objects, each with the name of an attribute and the value that it must still have.
        cancelling: Says whether the task is being cancelled.
        context: The context variables that a handler must leave unchanged, unless its call has its own.
        header: It stops before a record with this header.
        order_key: Gives a record's key.
        busy_keys: It stops before a record with one of these keys.
    """

    deadline: float
    unchanged: list[tuple[object, str, object]]
    cancelling: Callable[[], int]
    context: Context
    header: str
    order_key: Callable[[ConsumerRecord], Hashable]
    busy_keys: Container[Hashable]
