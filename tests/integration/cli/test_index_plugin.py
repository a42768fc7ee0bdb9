"""An index strategy plugin is installed with pip, used by a topic, checked for conformance and uninstalled."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support import forking
from tests.support.commands import ROOT, Flyq, environment, read_line, start, stop

forked_python = forking.disabled
pytestmark = pytest.mark.slow

PACKAGE = ROOT / "tests" / "support" / "sample_plugins" / "aligned_index"
STRATEGY = "aligned-64k"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of processes that have it."""
    target = tmp_path_factory.mktemp("site")
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-index", "--no-deps", "--no-build-isolation"]
    made = subprocess.run([*pip, "--target", target, PACKAGE], capture_output=True, text=True, timeout=120, check=False)
    assert made.returncode == 0, made.stderr
    return environment(PYTHONPATH=f"{ROOT}:{target}")


@contextmanager
def broker(data: Path, env: dict[str, str]) -> Iterator[str]:
    """Its address."""
    process = start("dev", "--port", "0", "--data-dir", str(data), env=env)
    line = read_line(process.stdout)
    assert line.startswith(b"FlyQ is ready at "), line
    try:
        yield line.split()[-1].decode()
    finally:
        code, _, err = stop(process)
    assert code == 0, err


def done(flyq: Flyq, address: str, *arguments: str, stdin: bytes = b"") -> bytes:
    """What a command prints that succeeds."""
    result = flyq(*arguments, "-b", address, stdin=stdin)
    assert result.code == 0, result.err
    return result.out


def tags(flyq: Flyq, address: str) -> list[set[str]]:
    """Of the segments of each partition."""
    command = ("admin", "partitions", "describe", "t", "--segments", "--format", "json")
    found: Any = json.loads(done(flyq, address, *command))
    return [{segment["index_strategy"] for segment in p["segments"]} for p in found["partitions"]]


def fill(flyq: Flyq, address: str) -> None:
    data = b"".join(b"%d%s\n" % (n, b"." * 900) for n in range(2_000))
    for partition in ("0", "1"):
        done(flyq, address, "produce", "t", "-p", partition, stdin=data)


def count(flyq: Flyq, address: str) -> int:
    return len(done(flyq, address, "consume", "t", "-o", "start", "-n", "100000", "--exit", "-f", "%o\n").splitlines())


def test_an_installed_strategy(installed: dict[str, str], flyq: Flyq, tmp_path: Path) -> None:
    with broker(tmp_path, environment()) as address:
        create = ("admin", "topics", "create", "t", "-p", "2", "-c", "segment.bytes=1MiB", "-c")
        refused = flyq(*create, f"index.strategy.partitions=1={STRATEGY}", "-b", address)
        assert refused.code == 2
        assert "index.strategy.partitions: there is no index-strategy 'aligned-64k'" in refused.err
    with broker(tmp_path, installed) as address:
        done(flyq, address, *create, f"index.strategy.partitions=1={STRATEGY}")
        fill(flyq, address)
        assert tags(flyq, address) == [{"sparse-bytes:4096"}, {"aligned:65536"}]
        assert count(flyq, address) == 4_000
    with broker(tmp_path, environment()) as address:  # no longer installed
        fill(flyq, address)
        assert count(flyq, address) == 8_000
        assert tags(flyq, address)[1] <= {"sparse-bytes:4096", "aligned:65536"}


def test_the_plugin_passes_the_conformance_suite(installed: dict[str, str]) -> None:
    suite = "tests/conformance/test_index_strategies.py"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", suite, "-k", STRATEGY],
        cwd=ROOT, capture_output=True, text=True, timeout=300, env=installed, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    assert "13 passed" in done.stdout
