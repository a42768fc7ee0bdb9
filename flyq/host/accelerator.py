"""Whether the accelerator, a set of optional compiled modules, is in use.

Each `_name.pyx` in the package replaces per-record loops of a Python module beside it, with equivalent results.
Either all of these modules are built or none is. `FLYQ_NO_EXTENSIONS=1` selects the Python implementations.
"""

from __future__ import annotations

import importlib

from flyq import _build


def _unavailable() -> str | None:
    if _build.NO_EXTENSIONS:
        return "FLYQ_NO_EXTENSIONS is set"
    if not _build.HAS_GIL:
        return "it needs the GIL; to use it, set PYTHON_GIL=1"
    try:
        importlib.import_module("flyq.host._compiled")
    except ModuleNotFoundError:
        return "it was not built; install a C compiler and the Python headers, then reinstall FlyQ"
    except ImportError as error:
        return f"it cannot be loaded: {error}"
    return None


UNAVAILABLE = _unavailable()
"""Why the accelerator is not in use, or None."""
ENABLED = UNAVAILABLE is None
