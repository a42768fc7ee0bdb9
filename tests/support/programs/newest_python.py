"""The newest Python, from conda-forge. As a program, this installs it and prints its path."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import CHECKOUT, environment
from tests.support.deployment.distributions import UNOPTIMIZED
from tests.support.plugins.once import BuildOnce
from tests.support.programs import conda

PACKAGES = ["pytest", "pytest-asyncio", "hypothesis", "opentelemetry-sdk", "django>=6", "psycopg[binary,pool]"]
PACKAGES += ["sentry-sdk>=2,<3"]


def interpreter(build_once: BuildOnce) -> Path:
    """Return a Python that has FlyQ and Django 6. If none may be installed, skip the test."""
    if sys.version_info >= (3, 12):
        return Path(sys.executable)
    return build_once("newest-python", _install) / "bin/python"


def _install(directory: Path) -> None:
    env = environment(PYTHONPATH="", PYTHONDONTWRITEBYTECODE="", FLYQ_NO_EXTENSIONS="", CFLAGS=UNOPTIMIZED)
    subprocess.run([conda.program("python"), "-m", "venv", directory], env=env, check=True)
    pip = [directory / "bin/python", "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, CHECKOUT, *PACKAGES], cwd=directory, env=env, check=True)


if __name__ == "__main__":
    try:
        print(conda.program("python"))
    except (pytest.skip.Exception, pytest.fail.Exception) as error:
        sys.exit(error.msg)
