"""Temporary directories that are removed after use."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def temporary_directory(prefix: str) -> Iterator[str]:
    """A new empty folder whose name begins so; removed at the end of the block, with whatever is in it."""
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as folder:
        yield folder
