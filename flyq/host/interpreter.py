"""The command and environment with which FlyQ starts one of its modules in another Python process."""

from __future__ import annotations

import os
import sys

_SECRET_PREFIX = "FLYQ_"
_PACKAGE_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def module_command(module: str) -> list[str]:
    """Return the command that runs `module`. With -P, files in the working directory cannot shadow its imports."""
    return [sys.executable, "-P", *["-s"] * sys.flags.no_user_site, "-m", module]


def module_environment() -> dict[str, str]:
    """Return the environment for the child process.

    `FLYQ_*` variables are removed because they may hold secrets. `PYTHON*` variables are removed if this interpreter
    was started with an option that ignores them (-E or -I).
    """
    dropped = (_SECRET_PREFIX, "PYTHON") if sys.flags.ignore_environment else (_SECRET_PREFIX,)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    # Drop empty entries, which `PYTHONPATH=$PYTHONPATH:x` can leave: Python reads them as the working directory.
    path = [entry for entry in environment.pop("PYTHONPATH", "").split(os.pathsep) if entry]
    if not sys.flags.safe_path and sys.path[:1] == [_PACKAGE_PARENT]:
        path.insert(0, _PACKAGE_PARENT)  # FlyQ was imported from sys.path[0], which -P omits in the child
    if path:
        environment["PYTHONPATH"] = os.pathsep.join(path)
    return environment
