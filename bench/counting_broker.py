"""Runs the `flyq` command, and counts its calls of Python functions outside the compiled core.

At each SIGUSR1, the counts since the previous one are written as JSON to the file `PID.calls` in the directory that the
first argument names. This script runs with the FlyQ of any version, so it imports nothing from `bench`.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import threading
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType

from flyq.host.compiled_modules import MODULES

_calls: dict[tuple[str, CodeType], int] = {}


def _count(frame: FrameType, event: str, argument: object) -> None:
    if event == "call":
        key = frame.f_globals.get("__name__", ""), frame.f_code
        _calls[key] = _calls.get(key, 0) + 1


def _report(path: Path) -> None:
    """Write the counts, and start counting on the event loop's thread. Starting earlier would slow the imports."""
    sys.setprofile(None)
    counts: Counter[str] = Counter()
    for module, code in list(_calls):
        number = _calls.pop((module, code))
        if module not in MODULES and module != __name__:
            counts[f"{module}:{code.co_qualname}"] += number
    path.with_suffix(".new").write_text(json.dumps(counts))
    path.with_suffix(".new").replace(path)
    sys.setprofile(_count)


if __name__ == "__main__":
    output = Path(sys.argv.pop(1), f"{os.getpid()}.calls")
    signal.signal(signal.SIGUSR1, lambda *_: _report(output))
    threading.setprofile(_count)
    runpy.run_module("flyq", run_name="__main__")
