"""Makes the image's package importable, and runs its tools in the test's event loop."""

from __future__ import annotations

import shlex
import sys

import pytest

from tests.support.commands import CHECKOUT

sys.path.append(str(CHECKOUT / "deploy" / "image"))


@pytest.fixture
def tool(capsys):
    """Run a command line, and return its exit code, standard output and standard error."""
    from kafka_tools.__main__ import run_tool

    async def run(line: str) -> tuple[int, str, str]:
        name, *arguments = shlex.split(line)
        capsys.readouterr()
        return await run_tool(name, arguments), *capsys.readouterr()

    return run
