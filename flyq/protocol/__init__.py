"""The native protocol: frames, messages, API table and connections, all without I/O (DESIGN 6)."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
