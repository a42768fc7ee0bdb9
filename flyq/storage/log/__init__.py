"""The log of one partition, and its recovery."""

from typing import TYPE_CHECKING

from flyq._aliases import forward_released_names

if TYPE_CHECKING:
    from flyq.storage.log.log import Log as Log

forward_released_names(__name__)  # keeps the import paths of earlier releases working
