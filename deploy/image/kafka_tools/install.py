"""`python -m kafka_tools.install ROOT` writes the tools' scripts under ROOT, where Kafka's images have them."""

from __future__ import annotations

import shlex
import sys
from importlib import import_module
from pathlib import Path

from kafka_tools.catalog import PROVIDED, TOOLS

DIRECTORIES = (
    "usr/bin",  # Confluent. This also puts both forms of each name on PATH.
    "opt/kafka/bin",  # Apache and wurstmeister
    "opt/kafka_2.13-2.8.1/bin",  # wurstmeister's last version
    "opt/bitnami/kafka/bin",
)
_LOADED_AT_RUN_TIME = ("kafka_tools.__main__", "concurrent.futures.thread", "encodings.idna", "locale", "shutil")


def write_scripts(root: Path) -> None:
    for tool in TOOLS:
        for directory in DIRECTORIES:
            for name in (tool, f"{tool}.sh"):
                _write_script(root / directory / name, tool)
    _write_script(root / "usr/local/bin/cub", "cub")


def _write_script(path: Path, tool: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    # A shell script, because people also run `bash kafka-topics.sh`. -P keeps the working directory off sys.path.
    path.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m kafka_tools {tool} "$@"\n')
    path.chmod(0o755)


def cache_bytecode() -> None:
    """Python's images have no bytecode, even for the standard library, and only root can write it."""
    for module in (*PROVIDED.values(), *_LOADED_AT_RUN_TIME):
        import_module(module)


if __name__ == "__main__":
    write_scripts(Path(sys.argv[1]))
    cache_bytecode()
