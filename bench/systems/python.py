"""A Python that was built with profile-guided optimization (PGO), as those of most users are."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from pathlib import Path

from bench.systems.programs import Unavailable, cached, run

_DESCRIBE = "import sysconfig as s; print(s.get_python_version(), s.get_config_var('CONFIG_ARGS'))"


def check_optimized(python: str, version: str) -> None:
    """Raises `Unavailable` unless `python` has this minor version and was configured with PGO."""
    description = subprocess.run([python, "-c", _DESCRIBE], capture_output=True, text=True).stdout
    if not description.startswith(f"{version} "):
        raise Unavailable(f"{python} is not Python {version}")
    if "--enable-optimizations" not in description:
        raise Unavailable(f"{python} does not report profile-guided optimization (--enable-optimizations)")


def optimized_python(version: str) -> str:
    """Return the interpreter of this minor version on PATH if it has PGO, or conda-forge's. Raises `Unavailable`."""
    with suppress(OSError, Unavailable):
        check_optimized(f"python{version}", version)
        return f"python{version}"

    def fetch(directory: Path) -> None:
        options = "--yes", f"--prefix={directory}/env", "--override-channels", "--channel=conda-forge"
        run(["micromamba", "create", *options, f"python={version}"], directory)

    python = str(cached(f"python{version}", fetch) / "env/bin/python")
    check_optimized(python, version)
    return python
