"""The Python of the Django rows. Django 6 needs a newer one than FlyQ does."""

from __future__ import annotations

import tomllib
import zlib
from pathlib import Path

from bench.queues.valkey import CELERY
from bench.source_tree import ROOT
from bench.systems.programs import cached, run
from bench.systems.python import optimized_python

PYTHON, DJANGO = "3.13", "6.1.4"


def django_python() -> str:
    """Return an interpreter with Django, Celery and FlyQ's dependencies. FlyQ itself comes from the source tree."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    packages = [f"django=={DJANGO}", CELERY, *project["dependencies"]]

    def fetch(directory: Path) -> None:
        run([optimized_python(PYTHON), "-m", "venv", "env"], directory)
        run([f"{directory}/env/bin/python", "-m", "pip", "install", "--no-compile", *packages], directory)

    return str(cached(f"django-pgo{PYTHON}-{zlib.crc32(repr(packages).encode()):08x}", fetch) / "env/bin/python")
