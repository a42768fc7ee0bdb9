"""Charges each order: `python worker.py`. Several workers share the partitions."""

import asyncio
from collections.abc import Awaitable, Callable

from orders import DEAD_LETTERS, KEY, TOPIC, VALUE, Order, connect, create_topics

import flyq

GROUP = "billing"
RETRY = flyq.Retry(attempts=3, backoff="100ms..5s", on=(ConnectionError,))


async def run(charge: Callable[[Order], Awaitable[None]]) -> None:
    """Call `charge` at least once per order. Orders that fail or cannot be decoded become dead letters."""

    async def handle(record: flyq.ConsumerRecord[str, Order]) -> None:
        if record.value is not None:  # None is a tombstone
            await charge(record.value)

    async with connect() as client:
        await create_topics(client)
        async with client.consumer(
            TOPIC,
            group_id=GROUP,
            key_deserializer=KEY,
            value_deserializer=VALUE,
        ) as consumer:
            await consumer.run(handle, retry=RETRY, dead_letter_topic=DEAD_LETTERS)


async def print_charge(order: Order) -> None:
    print(f"charged {order.customer} {order.cents} cents for order {order.id}")


if __name__ == "__main__":
    asyncio.run(run(print_charge))
