"""Makes a handler call succeed only once its sends are acknowledged, so that no offset is committed before them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from flyq.client.coroutines import run_returned
from flyq.client.producer.batch import Delivery
from flyq.client.producer.producer import Producer
from flyq.client.producer.results import SendResults


async def call_and_confirm(handler: Callable[..., Awaitable[Any]], record: Any, *, producer: Producer) -> None:
    """Call the handler, and wait for its deliveries. Raises the handler's error, or that of a failed delivery."""
    recording = _RecordingProducer(producer)
    await run_returned(await handler(record, producer=recording))
    for delivery in recording.deliveries:
        await delivery
    for results in recording.results:
        if results.first_error is not None:
            raise results.first_error


class _RecordingProducer:
    """The producer of one handler call. It records the sends that do not raise their delivery errors."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self.deliveries: list[Delivery] = []
        self.results: list[SendResults] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def send_nowait(self, *args: Any, **kwargs: Any) -> Delivery:
        self.deliveries.append(delivery := self._producer.send_nowait(*args, **kwargs))
        return delivery

    async def send(self, *args: Any, **kwargs: Any) -> Delivery:
        self.deliveries.append(delivery := await self._producer.send(*args, **kwargs))
        return delivery

    async def send_many(self, *args: Any, **kwargs: Any) -> SendResults:
        self.results.append(results := await self._producer.send_many(*args, **kwargs))
        return results
