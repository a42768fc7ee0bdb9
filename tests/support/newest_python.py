"""A virtual environment of the newest Python, with FlyQ and its accelerator installed from a wheel."""

import subprocess
from pathlib import Path

from tests.support import conda
from tests.support.commands import ROOT, environment
from tests.support.distributions import UNOPTIMIZED
from tests.support.once import BuildOnce

PACKAGES = ["pytest", "pytest-asyncio", "hypothesis", "opentelemetry-sdk", "django>=6", "psycopg[binary,pool]"]


def interpreter(build_once: BuildOnce) -> Path:
    """Return the environment's Python. Skip the test unless privileged tests are enabled."""
    return build_once("newest-python", _install) / "bin/python"


def _install(directory: Path) -> None:
    env = environment(PYTHONPATH="", PYTHONDONTWRITEBYTECODE="", FLYQ_NO_EXTENSIONS="", CFLAGS=UNOPTIMIZED)
    subprocess.run([conda.program("python"), "-m", "venv", directory], env=env, check=True)
    pip = [directory / "bin/python", "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, f"{ROOT}[fast]", *PACKAGES], cwd=directory, env=env, check=True)
