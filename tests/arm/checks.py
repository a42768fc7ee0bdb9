"""The tests that only `make test-arm` runs. Their file's name keeps them out of the tiers."""

from __future__ import annotations

import os
import platform
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.arm.stored_data import RECORDS
from tests.support.commands import CHECKOUT, ROOT, environment


def test_the_accelerator_and_the_core_are_loaded_on_aarch64() -> None:
    assert platform.machine() == "aarch64"
    check = runpy.run_path(str(CHECKOUT / "tools/check_install.py"))
    check["check_accelerator"]()
    check["check_core"]()


def run_on(processor: str, *arguments: str | Path) -> int:
    """Run `stored_data`, and return its number of records."""
    python, root = (sys.executable, ROOT) if processor == "aarch64" else (os.environ["FLYQ_TEST_HOST_PYTHON"], CHECKOUT)
    command = [python, "-m", "tests.arm.stored_data", *arguments]
    actual, count = subprocess.check_output(command, cwd=root, env=environment(PYTHONPATH=str(root)), text=True).split()
    assert actual == processor
    return int(count)


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize(("writer", "reader"), [("x86_64", "aarch64"), ("aarch64", "x86_64")])
def test_data_opens_on_the_other_processor(tmp_path: Path, record_property, writer: str, reader: str, ending: str):
    written = run_on(writer, "write", ending, tmp_path)
    assert run_on(reader, "read", ending, tmp_path) == written > len(RECORDS)
    record_property("records", written)
