"""The asyncio producer."""

from flyq._aliases import forward_classes

__getattr__ = forward_classes(__name__)
