"""Whether the accelerator is in use: the modules that have a `.pxd` file, as Cython compiled them.

Without it, the same source runs interpreted. Use this module only to report the build and to estimate costs.
"""

from __future__ import annotations

from flyq import _build

UNAVAILABLE = _build.ACCELERATOR_PROBLEM
"""Why the accelerator is not in use, or None."""
ENABLED = UNAVAILABLE is None


def estimate(*, compiled: int, interpreted: int) -> int:
    """Return the figure for this build, for a budget of work on the event loop."""
    return compiled if ENABLED else interpreted
