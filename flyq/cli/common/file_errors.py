"""Adds the file's name to an `OSError`. The operating system omits it for reads, writes and flushes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

STANDARD_OUTPUT = "standard output"


@contextmanager
def naming_file(name: str, *, replace: bool = True) -> Iterator[None]:
    """Name the file as the user did. With `replace=False`, keep the error's own name, if it has one."""
    try:
        yield
    except OSError as error:
        if replace or not error.filename:
            error.filename = name
        raise
