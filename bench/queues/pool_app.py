"""The application of the process pool rows. Each job appends its number to the file that `DONE_VARIABLE` names."""

from __future__ import annotations

import functools
import os
from typing import Any

DONE_VARIABLE = "BENCH_DONE_FILE"
ENTRY_BYTES = 10


@functools.cache
def _descriptor() -> int:
    return os.open(os.environ[DONE_VARIABLE], os.O_WRONLY | os.O_APPEND)


def handle(record: Any) -> None:
    os.write(_descriptor(), record.value[:ENTRY_BYTES])


def task(value: str) -> None:
    os.write(_descriptor(), value[:ENTRY_BYTES].encode())
