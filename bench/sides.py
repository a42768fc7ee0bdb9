"""Source trees of two versions in a temporary directory, and the processes that measure them.

A tree has its version's `flyq/` and the working tree's `bench/`, or its own `bench/` if that cannot be imported there.
Commits are unpacked from an archive, so an interrupted run leaves no worktree behind in the repository.
"""

from __future__ import annotations

import contextlib
import io
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
_PATIENCE_SECONDS = 30.0
"""A benchmark that is to end stops its brokers first."""
_IMPORT_BENCHMARKS = """
import importlib, pkgutil, bench.__main__, bench.micro
for module in pkgutil.iter_modules(bench.micro.__path__, "bench.micro."):
    importlib.import_module(module.name)
"""


class CannotCompare(Exception):
    """The message says why."""


class Side(NamedTuple):
    """A version: what it is called, and its tree."""

    name: str
    directory: Path
    note: str = ""
    """Why this side uses its own commit's benchmarks, if it does."""

    @contextmanager
    def running(self, *arguments: str, sockets: Sequence[int] = ()) -> Iterator[subprocess.Popen[bytes]]:
        """This Python with `arguments` on the tree; what it prints is in `printed`. In the end it is over, and so is
        all that it has started."""
        scratch = self.directory / "tmp"
        scratch.mkdir(exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST_"))}
        environment |= {"PYTHONPATH": str(self.directory), "TMPDIR": str(scratch)}
        environment["FLYQ_NO_EXTENSIONS"] = "1"  # an extracted commit has no compiled modules
        # The installed FlyQ declares a pytest plugin that an older commit lacks.
        environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "pytest_asyncio.plugin"}
        with (self.directory / "printed").open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=sockets,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            _end(process)

    def printed(self) -> str:
        """What the last process printed."""
        return (self.directory / "printed").read_text(errors="replace").strip()


def _end(process: subprocess.Popen[bytes]) -> None:
    """A process and its group: asked first, then killed."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_PATIENCE_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def make_side(directory: Path, commit: str | None) -> Side:
    """Put the tree of a commit into `directory`; None: the working tree as it is now. Raises `CannotCompare`."""
    directory.mkdir()
    if commit is None:
        name = "working tree"
        shutil.copytree(ROOT / "flyq", directory / "flyq", ignore=shutil.ignore_patterns("__pycache__"))
    else:
        name = _git("rev-parse", "--verify", "--short=12", f"{commit}^{{commit}}").decode().strip()
        extract(name, directory, "flyq")
    shutil.copytree(ROOT / "bench", directory / "bench", ignore=shutil.ignore_patterns("__pycache__", "results"))
    shutil.copy(ROOT / "pyproject.toml", directory)
    side = Side(name, directory)
    if commit is None:
        return side
    with side.running("-c", _IMPORT_BENCHMARKS) as process:
        if process.wait() == 0:
            return side
    reason = side.printed().rpartition("\n")[2]
    shutil.rmtree(directory / "bench")
    extract(name, directory, "bench", "pyproject.toml")
    return side._replace(note=f"{name} uses its own bench/, because the working tree's fails to import there: {reason}")


def extract(commit: str, directory: Path, *paths: str) -> None:
    with tarfile.open(fileobj=io.BytesIO(_git("archive", "--format=tar", commit, *paths))) as archive:
        archive.extractall(directory, filter="data")


def _git(*arguments: str) -> bytes:
    try:
        return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True).stdout
    except subprocess.CalledProcessError as error:
        raise CannotCompare(f"git {' '.join(arguments)}: {error.stderr.decode(errors='replace').strip()}") from None
    except OSError as error:
        raise CannotCompare(f"git cannot be run: {error}") from None
