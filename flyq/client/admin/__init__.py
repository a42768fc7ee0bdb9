"""The asyncio admin client.

`planner.py` plans replica moves.
"""

from typing import TYPE_CHECKING

from flyq._aliases import forward_released_names

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin as Admin
    from flyq.client.admin.admin import BrokerLog as BrokerLog
    from flyq.client.admin.admin import TopicOutcome as TopicOutcome

# Earlier releases exported these classes from here. At run time, each is imported on first access.
forward_released_names(__name__)
