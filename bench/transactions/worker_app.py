"""The application of the `flyq worker` rows. It reads its JSON job from standard input, and prints the sample."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from bench.headline.meter import Meter
from bench.transactions.job import CopyJob
from bench.transactions.plain_handlers import PlainHandlers

_job = msgspec.json.decode(sys.stdin.readline(), type=CopyJob)
_meter = Meter(_job)
_handlers = PlainHandlers(_job, _meter)
handle, copy, copy_list = _handlers.handle, _handlers.copy, _handlers.copy_list


@contextmanager
def lifespan() -> Iterator[None]:
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    yield
    _handlers.stop_meter()
    print(msgspec.json.encode(_meter.sample()).decode(), flush=True)


def _exit_with_parent() -> None:
    """The harness kills a client that hangs. Its worker would then wait for the brokers forever."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)
