"""The log on disk: segments, indexes, recovery, retention, flush (DESIGN 5)."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
