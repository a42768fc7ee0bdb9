"""FlyQ's source distribution, and the wheel that is built from it."""

import subprocess
import sys
from pathlib import Path

import pytest

from flyq._build import COMPILED_CORE
from tests.support.commands import CHECKOUT, environment
from tests.support.plugins.once import BuildOnce
from tools.build_cache import default_directory

SITE_PACKAGES = Path(pytest.__file__).parents[1]
"""The packages that tests use. The compiled wheel's own environment has only FlyQ."""
UNOPTIMIZED = "--optimize=0 -g0"
"""CFLAGS for a quick build. `make` builds the accelerator that other tests use with the default flags."""


def distributions(build_once: BuildOnce) -> Path:
    """Return the directory with both files."""
    return build_once("dist", lambda directory: build(directory, FLYQ_BUILD_CACHE=default_directory()))


def build(directory: Path, **variables: str) -> None:
    """Write both files into `directory`."""
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", directory, CHECKOUT]
    # Building the compiled wheel has cached the accelerator with the default flags.
    flags = {} if COMPILED_CORE else {"CFLAGS": UNOPTIMIZED}
    env = environment(PYTHONPATH="", FLYQ_NO_EXTENSIONS="", **flags, **variables)
    subprocess.run(command, cwd="/", env=env, check=True, timeout=600)
