"""`make test-released`: run the latest release's tests of public interfaces, and its examples, on today's code.

All arguments go to pytest. Paths are those of the release.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compat.versions import RELEASES
from tests.runners.released import expected, suites, tree
from tests.runners.run_parallel import WORKERS
from tests.support.commands import CHECKOUT


def _check_installed_package() -> None:
    """Some tests start programs without PYTHONPATH, which import the installed package."""
    command = [sys.executable, "-I", "-c", "import flyq; print(flyq.__path__[0])"]
    installed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if Path(installed).resolve() != (CHECKOUT / "flyq").resolve():
        sys.exit(
            f"{sys.executable} must have {CHECKOUT} installed in editable mode, but imports flyq from {installed!r}"
        )


def main(arguments: list[str]) -> int:
    entries = expected.read()
    _check_installed_package()
    with tempfile.TemporaryDirectory(prefix="flyq-released-") as directory:
        root = Path(directory).resolve()
        commit = RELEASES[entries.release]
        try:
            tree.build(CHECKOUT, commit, root)
        except subprocess.CalledProcessError as error:
            sys.exit(f"needs a full git clone with the released commit {commit[:8]}: {error.stderr.decode().strip()}")
        for correction in entries.correction:
            (root / correction.file).write_text(correction.apply((root / correction.file).read_text()))
        options = ["-c", tree.PYTEST_CONFIG, "-p", "tests.runners.released.plugin"]
        options += ["-o", f"testpaths={' '.join(suites.PATHS)}", "-rfE"]
        options += ["--continue-on-collection-errors", "-n", str(WORKERS), "--dist", "loadfile"]
        # A new warning is not a break. Exceptions in threads and finalizers, which pytest reports as warnings, are.
        options += ["-o", "filterwarnings=error::pytest.PytestWarning"]
        # With CI set, a release's own plugin would fail every test that is left out.
        environment = {
            name: value for name, value in os.environ.items() if name not in ("CI", "PYTHONDONTWRITEBYTECODE")
        }
        command = [sys.executable, "-m", "pytest", *options, *arguments]
        signal.signal(signal.SIGINT, lambda *_: None)  # pytest gets Ctrl-C too, and must stop its brokers and report
        return subprocess.call(command, cwd=root, env=environment | {"PYTHONPATH": str(root)})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
