"""Types shared by all layers: ids, errors, limits, names, units and topic configuration. No I/O or clock."""

from flyq._aliases import forward_released_names

# Keep the import paths of earlier releases working.
forward_released_names(__name__)
