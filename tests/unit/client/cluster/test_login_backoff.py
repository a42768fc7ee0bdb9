"""Rejected logins are retried with increasing backoff."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any, cast

import pytest

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import MAX_BACKOFF_SECONDS, LoginBackoff
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable, FlyqError

HERE, THERE = Address("a", 1), Address("b", 1)


class Broker:
    """Responds as configured, and records the time of each attempt."""

    def __init__(self) -> None:
        self.now = 0.0
        self.error: FlyqError | None = AuthenticationFailed("the password is wrong")
        self.attempts: list[tuple[float, Address]] = []
        self.gate: asyncio.Event | None = None

    async def __call__(self, address: Address) -> Any:
        self.attempts.append((self.now, address))
        if self.gate is not None:
            await self.gate.wait()
        if self.error is not None:
            raise self.error
        return cast(Any, address)


async def test_a_refused_login_is_tried_less_and_less_often() -> None:
    """An old password in one program kept out all others of its user on the same machine."""
    broker = Broker()
    connect = LoginBackoff(broker, lambda: broker.now)
    while broker.now < 3 * MAX_BACKOFF_SECONDS:
        with pytest.raises(AuthenticationFailed, match="the password is wrong"):
            await connect(HERE)
        broker.now += 0.5
    times = [at for at, _ in broker.attempts]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses[:4] == [1, 2, 4, 8] and pauses[-1] == MAX_BACKOFF_SECONDS


async def test_a_client_tries_once_and_not_once_for_each_of_its_connections() -> None:
    broker = Broker()
    connect = LoginBackoff(broker, lambda: broker.now)
    with pytest.raises(AuthenticationFailed):
        await connect(HERE)
    broker.now, broker.gate = 5.0, asyncio.Event()
    tries = [asyncio.create_task(connect(HERE)) for _ in range(5)]
    await asyncio.wait(tries, return_when=asyncio.FIRST_COMPLETED)
    tries[0].cancel()  # a caller that abandons its attempt does not block the others
    await asyncio.wait(tries)
    broker.gate.set()
    assert len(broker.attempts) == 2
    with pytest.raises(AuthenticationFailed):
        await connect(HERE)
    assert len(broker.attempts) == 3


async def test_backoff_is_per_broker_and_only_for_login_failures() -> None:
    broker = Broker()
    connect = LoginBackoff(broker, lambda: broker.now)
    for address in (HERE, THERE):
        with pytest.raises(AuthenticationFailed):
            await connect(address)
    assert len(broker.attempts) == 2
    broker.now, broker.error = 1.0, BrokerUnreachable("nobody listens")
    for _ in range(5):
        with pytest.raises(BrokerUnreachable):
            await connect(HERE)
    broker.error = None
    assert cast(Any, await connect(HERE)) == HERE  # forgiven
    broker.error = AuthenticationFailed("the user was deleted")
    with pytest.raises(AuthenticationFailed):
        await connect(HERE)
    broker.now, broker.error = 2.0, None
    assert cast(Any, await connect(HERE)) == HERE
