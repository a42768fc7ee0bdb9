"""The messages between a `ChildPool` and its children: pickles, each after its length.

The parent sends its options, and gets `Ready` or a `FlyqError`. For each call, it sends the record and the attempt's
number, responds to every producer `Request`, and gets `Finished`. Instead of the number, it may send a final `Failure`
for the child to log. No message holds an object of the application.

Before a child reads a call, it writes a byte to a second socket, which does not wake the parent. The first socket
cannot show whether a call began: a dying process closes it before its exit can be seen, and a fork may hold it open.
"""

from __future__ import annotations

import pickle
from typing import Any, NamedTuple

from flyq.client.handlers.failure import Failure
from flyq.model.errors import FlyqError

LENGTH_BYTES = 8


class Ready(NamedTuple):
    takes_producer: bool
    retry_on: tuple[type[Exception], ...]
    """The classes of `Retry.on` that the parent knows, for timeouts and failed deliveries."""
    outage_on: tuple[type[Exception], ...]
    """The same for `Retry.outage_on`."""
    extra: Any = None
    """For the program that owns the pool, which gets that of the first child."""


class Finished(NamedTuple):
    failure: Failure | None
    is_reusable: bool
    lost_output: FlyqError | None = None
    """The unread failures of the child's own producers, which end the run."""


def frame(message: object) -> bytes:
    data = pickle.dumps(message)
    return len(data).to_bytes(LENGTH_BYTES) + data
