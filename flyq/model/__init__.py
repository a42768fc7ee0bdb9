"""Types shared by all layers: ids, errors, limits, names, units and topic configuration. No I/O or clock."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
