"""Helpers for tests of the native client's transactions."""

from __future__ import annotations

from typing import Any

import pytest

from flyq import Client
from flyq.client.producer.transactions import driver as transaction_driver
from flyq.model.errors import ConnectionLost
from flyq.protocol import apis
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS


def wait_for_slow_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall from timing out a commit, after which a fenced producer would report an unknown outcome."""
    monkeypatch.setattr(transaction_driver, "_RETRY_SECONDS", HANG_SECONDS)


class EndRequests:
    """Records a client's `end_transaction` requests. While `lose` is set, it loses each "request" or "response"."""

    def __init__(self, client: Client) -> None:
        assert client._cluster is not None
        self.sent: list[Any] = []
        self.lost = 0
        self.lose: str | None = None
        self._request = client._cluster.request
        client._cluster.request = self  # type: ignore[method-assign, assignment]

    async def __call__(self, connection: Any, api: Any, message: Any, *args: Any, **kwargs: Any) -> Any:
        if api is not apis.END_TRANSACTION:
            return await self._request(connection, api, message, *args, **kwargs)
        self.sent.append(message)
        lose = self.lose
        if lose != "request":
            response = await self._request(connection, api, message, *args, timeout=HANG_SECONDS)
            if lose is None:
                return response
        self.lost += 1
        raise ConnectionLost(f"the {lose} was lost")


async def values(broker: FlyqBroker, topic: str, count: int) -> list[Any]:
    """Wait for at least `count` committed records, and return the values of all."""
    return [record.value for record in await broker.aio.read_records(topic, count, timeout=HANG_SECONDS)]
