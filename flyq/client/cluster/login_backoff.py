"""Backoff after failed authentication.

Brokers throttle repeated failures by address and user, so a client that kept retrying an old password would lock out
other clients that have the new one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connection, Connector
from flyq.model.errors import AuthenticationFailed

FIRST_SECONDS = 1.0
LONGEST_SECONDS = 600.0


class _Refusal(NamedTuple):
    message: str
    times: int
    until: float


class LoginBackoff:
    """A connector around another one, for all connections of a client, whichever thread makes them. While an address
    is left alone it raises what the broker there said last."""

    def __init__(self, connector: Connector, clock: Callable[[], float]) -> None:
        """`clock`: seconds."""
        self._connector = connector
        self._clock = clock
        self._refusals: dict[Address, _Refusal] = {}

    async def __call__(self, address: Address) -> Connection:
        known = self._refusals.get(address)
        if known is not None:
            if self._clock() < known.until:
                raise AuthenticationFailed(known.message)
            self._refusals[address] = known._replace(until=float("inf"))  # one attempt at a time
        try:
            connection = await self._connector(address)
        except AuthenticationFailed as error:
            times = 1 if known is None else known.times + 1
            pause = min(LONGEST_SECONDS, FIRST_SECONDS * 2.0 ** min(times - 1, 20))
            self._refusals[address] = _Refusal(error.message, times, self._clock() + pause)
            raise
        except BaseException:
            if known is not None:
                self._refusals[address] = known
            raise
        self._refusals.pop(address, None)
        return connection
