"""Which build of FlyQ runs. This is decided once, when `flyq` is imported.

A compiled wheel has an extension beside the source of each module in `flyq/host/compiled_modules.py`, and Python
prefers the extension. `FLYQ_NO_EXTENSIONS=1` reverses that preference for the whole package, because compiled modules
work only with each other.
"""

from __future__ import annotations

import os
import sys
from importlib import machinery

_PACKAGE = os.path.dirname(__file__)
_LIBRARY = os.path.join(os.path.dirname(_PACKAGE), f"flyq_core__mypyc{machinery.EXTENSION_SUFFIXES[0]}")

NO_EXTENSIONS = os.environ.get("FLYQ_NO_EXTENSIONS", "") not in ("", "0")
_HAS_CORE = os.path.exists(_LIBRARY)
COMPILED_CORE = _HAS_CORE and not NO_EXTENSIONS


def _source_first(directory: str) -> machinery.FileFinder:
    if not f"{directory}{os.sep}".startswith(f"{_PACKAGE}{os.sep}"):
        raise ImportError("not a directory of FlyQ")
    return machinery.FileFinder(
        directory,
        (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    )


def select_modules() -> None:
    """Make later imports load the selected build."""
    if _HAS_CORE and NO_EXTENSIONS:
        # Unlike a finder in `sys.meta_path`, this also applies under import hooks that search the path themselves.
        sys.path_hooks.insert(0, _source_first)
