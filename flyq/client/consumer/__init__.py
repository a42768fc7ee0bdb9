"""The asyncio consumer.

`fetch_state.py` and `fetch_session.py` are state machines, which `fetcher.py` drives. `decode.py` decodes batches.
"""

from typing import TYPE_CHECKING

from flyq._aliases import forward_released_names

if TYPE_CHECKING:
    from flyq.client.consumer.consumer import Consumer as Consumer

forward_released_names(__name__)
