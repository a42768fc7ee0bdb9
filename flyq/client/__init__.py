"""The typed asyncio client: leader discovery, producer, consumer, admin."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
