"""The asyncio producer."""

from typing import TYPE_CHECKING

from flyq._aliases import forward_released_names

if TYPE_CHECKING:
    from flyq.client.producer.producer import Producer as Producer

forward_released_names(__name__)
