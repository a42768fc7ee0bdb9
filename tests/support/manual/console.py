"""Reads and runs the commands that a page of the manual shows."""

import re
import subprocess
import tempfile
from pathlib import Path


def console_steps(text: str) -> list[tuple[str, str]]:
    """(command, output as shown) of every console block, in order."""
    steps: list[tuple[str, str]] = []
    for block in re.findall(r"^```console\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        for line in block.splitlines():
            if line.startswith("$ "):
                steps.append((line[2:], ""))
            else:
                command, output = steps[-1]
                steps[-1] = (command, output + line + "\n")
    return steps


def run_step(command: str, env: dict[str, str], directory: Path) -> str:
    """Return the output of a command that must succeed. It goes to a file, because `consume` warns about a pipe."""
    with tempfile.TemporaryFile("w+") as file:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=env, cwd=directory, timeout=120, check=False,
        )  # fmt: skip
        file.seek(0)
        output = file.read()
    assert done.returncode == 0, (command, output)
    return output
