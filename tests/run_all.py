"""`make test`: run pytest with the given arguments.

The hundreds of subprocesses that tests start share a bytecode cache, even if the environment forbids writing bytecode
next to the sources.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile


def main(arguments: list[str]) -> int:
    with tempfile.TemporaryDirectory(prefix="flyq-pycache-") as directory:
        environment = {**os.environ, "PYTHONPYCACHEPREFIX": directory}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        return subprocess.call([sys.executable, "-m", "pytest", *arguments], env=environment)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
