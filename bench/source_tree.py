"""Copies of a version's source in a temporary directory, and the processes that run on them.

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

ROOT = Path(__file__).resolve().parents[1]
_STOP_TIMEOUT_SECONDS = 30.0
"""A terminated benchmark needs time to stop its brokers."""


class CannotCompare(Exception):
    """A version cannot be extracted or measured."""


class SourceTree(NamedTuple):
    """One version's source. `commit` is None for a copy of the working tree."""

    commit: str | None
    directory: Path

    @property
    def name(self) -> str:
        return self.commit or "working tree"

    @contextmanager
    def run_python(self, *arguments: str, pass_fds: Sequence[int] = ()) -> Iterator[subprocess.Popen[bytes]]:
        """Run this interpreter on the tree. On exit, stop the process and all its descendants."""
        temporary = self.directory / "tmp"
        temporary.mkdir(exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST_"))}
        environment |= {"PYTHONPATH": str(self.directory), "TMPDIR": str(temporary)}
        environment["FLYQ_NO_EXTENSIONS"] = "1"  # an extracted commit has no compiled modules
        # The installed FlyQ declares a pytest plugin that an older commit lacks.
        environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "pytest_asyncio.plugin"}
        with (self.directory / "output").open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=pass_fds,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            _stop_process_group(process)

    def output(self) -> str:
        """Return the standard output and standard error of the last process."""
        return (self.directory / "output").read_text(errors="replace").strip()

    def use_own_benchmarks(self) -> None:
        """Replace the working tree's benchmarks with those of the commit, and the test helpers that they import."""
        assert self.commit is not None
        shutil.rmtree(self.directory / "bench")
        extract(self.commit, self.directory, "bench", "tests", "pyproject.toml")
        shutil.copy(ROOT / "bench/micro/__main__.py", self.directory / "bench/micro")  # the worker protocol must match


def _stop_process_group(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_TIMEOUT_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def make_tree(directory: Path, commit: str | None) -> SourceTree:
    """Combine the `flyq/` of a commit, or of the working tree, with the working tree's `bench/`."""
    directory.mkdir()
    if commit is None:
        shutil.copytree(ROOT / "flyq", directory / "flyq", ignore=shutil.ignore_patterns("__pycache__"))
    else:
        commit = _git("rev-parse", "--verify", "--short=12", f"{commit}^{{commit}}").decode().strip()
        extract(commit, directory, "flyq")
    shutil.copytree(ROOT / "bench", directory / "bench", ignore=shutil.ignore_patterns("__pycache__", "results"))
    shutil.copy(ROOT / "pyproject.toml", directory)
    return SourceTree(commit, directory)


def extract(commit: str, directory: Path, *paths: str) -> None:
    with tarfile.open(fileobj=io.BytesIO(_git("archive", "--format=tar", commit, *paths))) as archive:
        archive.extractall(directory, filter="data")


def _git(*arguments: str) -> bytes:
    try:
        return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True).stdout
    except subprocess.CalledProcessError as error:
        raise CannotCompare(f"git {' '.join(arguments)}: {error.stderr.decode(errors='replace').strip()}") from None
    except OSError as error:
        raise CannotCompare(f"cannot run git: {error}") from None
