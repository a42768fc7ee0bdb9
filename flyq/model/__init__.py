"""What every layer speaks of: ids, errors, limits, names, units, topic configuration. No I/O, no clock."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
