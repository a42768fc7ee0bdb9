"""Builds FlyQ's image by the offline procedure in docs/operations/deploy.md.

The build uses a directory of wheels and a base image unpacked from Debian's packages.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.commands import ROOT
from tests.support.debian import fetch_with_dependencies, unpack
from tests.support.docker_engine import DockerEngine
from tests.support.memory_directory import new_directory

IMAGE, BASE = "flyq", "debian-with-python"
_BASE_PACKAGES = ("python3-venv", "base-files", "coreutils", "dash", "sed")
_REQUIREMENTS = tuple(ROOT / "deploy" / name for name in ("requirements.txt", "requirements-build.txt"))
_IGNORED = shutil.ignore_patterns("__pycache__")
WHEELS = Path(sys.prefix, "image-wheels")
"""The wheel cache. It is inside the virtual environment, so that `make clean` removes it."""


class ImageParts:
    """A context manager that prepares the base image and wheels in the background while the engine starts."""

    def __enter__(self) -> ImageParts:
        self._directory = new_directory("flyq-image-")
        self._workers = ThreadPoolExecutor(2)
        self._base = self._workers.submit(self._unpack_base)
        self._wheels = self._workers.submit(lambda: fill_wheels(self._base.result()))
        return self

    def __exit__(self, *_: object) -> None:
        self._workers.shutdown()
        shutil.rmtree(self._directory)

    def _unpack_base(self) -> Path:
        fetch_with_dependencies(self._directory / "packages", _BASE_PACKAGES, standalone=True)
        unpack(self._directory / "packages", self._directory / "base")
        return self._directory / "base"

    def build(self, engine: DockerEngine) -> None:
        """Build the `flyq` image in `engine`."""
        tar = ["tar", "--create", *(f"--exclude=./usr/share/{name}" for name in ("doc", "man", "locale")), "."]
        with subprocess.Popen(tar, cwd=self._base.result(), stdout=subprocess.PIPE) as packed:
            engine.docker("import", "-", BASE, stdin=packed.stdout)
        self._wheels.result()
        context = self._directory / "context"
        for name in ("flyq", "deploy", "tools"):
            shutil.copytree(ROOT / name, context / name, ignore=_IGNORED)
        shutil.copytree(WHEELS, context / "wheels")
        for name in (".dockerignore", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, context)
        arguments = ["--build-arg", f"BASE={BASE}", "--build-arg", "WHEELS=wheels"]
        engine.docker("build", "-f", "deploy/Dockerfile", "-t", IMAGE, *arguments, ".", cwd=context)


def fill_wheels(base: Path) -> None:
    """Download the required wheels for the Python version in `base` into `WHEELS`, unless they are cached."""
    with WHEELS.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test worker may be building the image too.
        _fill_wheels(base)


def _fill_wheels(base: Path) -> None:
    version = Path(base, "usr/bin/python3").readlink().name.removeprefix("python")
    wanted = "".join([f"# Python {version}\n", *(path.read_text() for path in _REQUIREMENTS)])
    stamp = WHEELS / "made-of"
    if stamp.exists() and stamp.read_text() == wanted:
        return
    with tempfile.TemporaryDirectory(dir=WHEELS.parent) as directory:
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--python-version", version]
        listed = [part for path in _REQUIREMENTS for part in ("-r", str(path))]
        subprocess.run([*command, "-d", directory, *listed], check=True)
        Path(directory, stamp.name).write_text(wanted)
        shutil.rmtree(WHEELS, ignore_errors=True)
        shutil.copytree(directory, WHEELS)
