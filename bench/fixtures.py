"""Start and stop time of the test brokers, and the cost of the unused pytest plugin: `python -m bench.fixtures`."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from importlib.metadata import Distribution
from pathlib import Path

import flyq
from flyq.testing import FlyqBroker, FlyqCluster

_IMPORT = (
    "import pytest, time; t = time.perf_counter(); import flyq.testing.pytest_plugin; print(time.perf_counter() - t)"
)


def plugin_import() -> float:
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}  # an installed package has bytecode
    return float(subprocess.check_output([sys.executable, "-c", _IMPORT], env=environment))


def plugin_listing() -> float:
    """pytest lists the files of every plugin. An editable install has none, so this imitates an installed wheel."""
    package = Path(flyq.__file__).parent
    rows = [f"flyq/{path.relative_to(package)}" for path in package.rglob("*.py")]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "flyq").symlink_to(package)
        info = Path(directory, "flyq.dist-info")
        info.mkdir()
        (info / "RECORD").write_text("".join(f"{row},sha256=0,1\n{row}c,,\n" for row in rows))
        start = time.perf_counter()
        assert [str(file) for file in Distribution.at(info).files or ()]
        return time.perf_counter() - start


def start_and_stop(server: FlyqBroker | FlyqCluster, records: bool = False) -> float:
    start = time.perf_counter()
    with server:
        if records:
            server.create_topic("t")
            server.send("t", b"v")
            server.read_records("t", 1)
    return time.perf_counter() - start


def report(name: str, measure: Callable[[], float], runs: int) -> None:
    first, *later = (measure() * 1000 for _ in range(runs + 1))
    print(f"{name:<42}{first:>10.1f}{statistics.median(later):>10.1f}{max(later):>10.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=50, help="brokers to start after the first")
    runs = max(1, parser.parse_args().runs)
    print(f"{'milliseconds':<42}{'first':>10}{'median':>10}{'maximum':>10}")
    report("import the plugin, including flyq", plugin_import, runs // 10 + 1)
    report("pytest lists the installed files", plugin_listing, runs // 10 + 1)
    report("start and stop a broker", lambda: start_and_stop(FlyqBroker()), runs)
    report("the same with a topic, a write and a read", lambda: start_and_stop(FlyqBroker(), records=True), runs)
    report("start and stop a cluster", lambda: start_and_stop(FlyqCluster()), runs // 25 + 1)


if __name__ == "__main__":
    main()
