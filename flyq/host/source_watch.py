"""Reports changes to the Python files below a directory. Needs the watchfiles package."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import aclosing

from watchfiles import Change, PythonFilter, awatch


async def changed_sources(root: str, stop: asyncio.Event) -> AsyncIterator[str]:
    """Yield one path for each group of changes, until `stop` is set. Raises `OSError`.

    Each directory is watched by itself, because a recursive watch ends at the first one that it may not read.
    """
    is_source = PythonFilter()

    def is_relevant(change: Change, path: str) -> bool:
        return is_source(change, path) or (change == Change.added and os.path.isdir(path) and not _is_ignored(path))

    while not stop.is_set():
        directories = await asyncio.to_thread(_sources_by_directory, root) or [root]
        watch = awatch(*directories, watch_filter=is_relevant, stop_event=stop, recursive=False)
        try:
            async with aclosing(watch):
                async for changes in watch:
                    paths = {path for change, path in changes if is_source(change, path)}
                    added = {path for _, path in changes} - paths
                    for directory in added:
                        paths.update(*_sources_by_directory(directory).values())
                    if paths:
                        yield min(paths)
                    if added:
                        break
        except FileNotFoundError:
            if len(directories) == 1:  # otherwise, a subdirectory was removed after it was listed
                raise


def _is_ignored(path: str) -> bool:
    return os.path.basename(path) in PythonFilter.ignore_dirs


def _sources_by_directory(root: str) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for directory, children, files in os.walk(root, followlinks=True):  # skips what it cannot read
        if (real := os.path.realpath(directory)) in found:
            children.clear()
        else:
            children[:] = [name for name in children if not _is_ignored(name)]
            found[real] = [os.path.join(real, name) for name in files if name.endswith(".py")]
    return found
