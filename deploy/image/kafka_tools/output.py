"""Writes to the standard streams as Kafka's tools do."""

from __future__ import annotations

import os
import sys
import time
from typing import TextIO


def out(text: str) -> None:
    _write(sys.stdout, text)


def err(text: str) -> None:
    _write(sys.stderr, text)


def log(level: str, message: str) -> None:
    now = time.time()
    err(f"[{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(now))},{int(now % 1 * 1000):03}] {level} {message}")


def _write(stream: TextIO, text: str) -> None:
    try:
        print(text, file=stream, flush=True)
    except BrokenPipeError:
        # Java ignores a closed pipe, so `kafka-topics --list | grep -q NAME` succeeds even with pipefail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
