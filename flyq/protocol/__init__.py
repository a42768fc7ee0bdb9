"""The native protocol, without I/O: frames, message encoding and the API table."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
