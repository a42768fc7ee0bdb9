"""On-disk logs: segments, indexes, recovery, retention and flushing."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
