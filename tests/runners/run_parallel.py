"""`make test`: run pytest in parallel with the given arguments; `-n 0` runs it in one process.

The workers and the hundreds of subprocesses that tests start cache their bytecode, even if the environment forbids it.
"""

import os
import subprocess
import sys

WORKERS = min(2 * (os.cpu_count() or 1), 8)
"""Two per core, because tests of brokers spend most of their time waiting."""


def main(arguments: list[str]) -> int:
    environment = dict(os.environ)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    parallel = ["-n", str(WORKERS), "--dist", "loadfile", "-p", "tests.support.plugins.scheduling"]
    return subprocess.call([sys.executable, "-m", "pytest", *parallel, *arguments], env=environment)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
