"""The command and environment with which FlyQ starts one of its modules in another Python process."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence

from flyq import _build

_FLAGS = {
    "optimize": "O",
    "dont_write_bytecode": "B",
    "bytes_warning": "b",
    "isolated": "I",
    "ignore_environment": "E",
    "no_user_site": "s",
    "no_site": "S",
    "safe_path": "P",
}
_SECRET_PREFIX = "FLYQ_"
_PACKAGE_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))


def module_command(module: str, options: Sequence[str] = ()) -> list[str]:
    """Return the command that runs `module`. With -P, files in the working directory cannot shadow its imports."""
    return [sys.executable, *options, "-P", *["-s"] * sys.flags.no_user_site, "-m", module]


def interpreter_options() -> list[str]:
    """Return the options that make another interpreter run an application as this one does."""
    options = [f"-{letter}" for name, letter in _FLAGS.items() for _ in range(getattr(sys.flags, name))]
    options += ["-u"] * getattr(sys.__stderr__, "write_through", False)
    options += [f"-W{option}" for option in sys.warnoptions]
    return options + [f"-X{name}" if value is True else f"-X{name}={value}" for name, value in sys._xoptions.items()]


def program_command() -> list[str] | None:
    """Return the command that runs this program again, without arguments, or None if it is no script or module."""
    main = sys.modules["__main__"]
    path, spec = getattr(main, "__file__", None), getattr(main, "__spec__", None)
    if path is None or os.path.basename(path) != os.path.basename(sys.argv[0]) or not os.path.isfile(path):
        return None
    if spec is not None and spec.name != "__main__":  # which is a directory's
        return [sys.executable, *interpreter_options(), "-m", spec.name]
    # A deploy may later point a symbolic link at another release.
    directory, name = os.path.split(path)
    return [sys.executable, *interpreter_options(), os.path.join(os.path.realpath(directory), name)]


def original_arguments() -> list[str]:
    """Return this program's arguments as they were before it changed `sys.argv`.

    The interpreter's options precede the program's name, and so may a tool that runs it, such as coverage.py. If the
    command line does not name the program, return its present arguments.
    """
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    module = None if spec is None else spec.name.removesuffix(".__main__")
    for index, argument in enumerate(sys.orig_argv[1:], 1):
        if module is None:
            is_program = os.path.basename(argument) == os.path.basename(sys.argv[0])
        else:
            is_program = re.fullmatch(rf"(-[a-zA-Z]*m)?{re.escape(module)}", argument) is not None
        if is_program:
            return sys.orig_argv[index + 1 :]
    return sys.argv[1:]


def module_environment() -> dict[str, str]:
    """Return the environment for the child process.

    `FLYQ_*` variables are removed because they may hold secrets, but the child runs the same build. `PYTHON*` variables
    are removed if this interpreter was started with an option that ignores them (-E or -I).
    """
    dropped = (_SECRET_PREFIX, "PYTHON") if sys.flags.ignore_environment else (_SECRET_PREFIX,)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    if _build.NO_EXTENSIONS:
        environment["FLYQ_NO_EXTENSIONS"] = "1"
    # Drop empty entries, which `PYTHONPATH=$PYTHONPATH:x` can leave: Python reads them as the working directory.
    path = [entry for entry in environment.pop("PYTHONPATH", "").split(os.pathsep) if entry]
    if not sys.flags.safe_path and sys.path[:1] == [_PACKAGE_PARENT]:
        path.insert(0, _PACKAGE_PARENT)  # FlyQ was imported from sys.path[0], which -P omits in the child
    if path:
        environment["PYTHONPATH"] = os.pathsep.join(path)
    return environment
