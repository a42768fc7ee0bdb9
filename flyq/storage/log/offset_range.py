"""The offsets that a log shares with its readers.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations


class OffsetRange:
    """The log start and end offsets. Only `Log` writes them; readers see changes without taking the lock."""

    __slots__ = ("end", "start")

    def __init__(self, start: int, end: int) -> None:
        self.start = start
        self.end = end
