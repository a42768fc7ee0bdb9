"""`make test-released`: run a release's tests of public interfaces, and its manual's examples, on today's code.

Usage: `python -m tests.runners.released [--release VERSION_OR_COMMIT] [PYTEST_ARGUMENT...]`.
Paths are those of the release.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.compat.versions import RELEASES
from tests.runners.released import expected, suites, tree
from tests.runners.run_parallel import WORKERS
from tests.support.commands import CHECKOUT

_SHORTEST_COMMIT = 7


def find_release(text: str, releases: Mapping[str, str] = RELEASES) -> str:
    """Return the version that a version or commit names. The empty string names the latest."""
    if not text:
        return list(releases)[-1]
    for version, commit in releases.items():
        if text == version or (len(text) >= _SHORTEST_COMMIT and commit.startswith(text.lower())):
            return version
    known = ", ".join(f"{version} ({commit[:8]})" for version, commit in releases.items())
    raise argparse.ArgumentTypeError(f"{text!r} is not the version or commit of a release; choose from {known}")


def _check_installed_package() -> None:
    """Some tests start programs without PYTHONPATH, which import the installed package."""
    command = [sys.executable, "-I", "-c", "import flyq; print(flyq.__path__[0])"]
    installed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if Path(installed).resolve() != (CHECKOUT / "flyq").resolve():
        sys.exit(
            f"{sys.executable} must have {CHECKOUT} installed in editable mode, but imports flyq from {installed!r}"
        )


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.runners.released", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", type=find_release, default="", help="default: the latest")
    known, pytest_arguments = parser.parse_known_args(arguments)
    _check_installed_package()
    with tempfile.TemporaryDirectory(prefix="flyq-released-") as directory:
        root, commit = Path(directory).resolve(), RELEASES[known.release]
        try:
            options = tree.build(CHECKOUT, commit, root)
        except subprocess.CalledProcessError as error:
            sys.exit(f"needs a full git clone with the released commit {commit[:8]}: {error.stderr.decode().strip()}")
        for correction in expected.read().correction:
            if correction.release == known.release:
                (root / correction.file).write_text(correction.apply((root / correction.file).read_text()))
        options += ["--release", known.release, "-o", f"testpaths={' '.join(suites.PATHS)}", "-rfE"]
        options += ["--continue-on-collection-errors", "-n", str(WORKERS), "--dist", "loadfile"]
        # A new warning is not a break. Exceptions in threads and finalizers, which pytest reports as warnings, are.
        options += ["-o", "filterwarnings=error::pytest.PytestWarning"]
        # With CI set, a release's own plugin would fail every test that is left out.
        environment = {
            name: value for name, value in os.environ.items() if name not in ("CI", "PYTHONDONTWRITEBYTECODE")
        }
        command = [sys.executable, "-m", "pytest", *options, *pytest_arguments]
        signal.signal(signal.SIGINT, lambda *_: None)  # pytest gets Ctrl-C too, and must stop its brokers and report
        return subprocess.call(command, cwd=root, env=environment | {"PYTHONPATH": str(root)})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
