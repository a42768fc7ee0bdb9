"""Spare a command the garbage collections that free nothing. A library must leave the collector to its application."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_KNOWN_PACKAGES = sys.stdlib_module_names | {
    "flyq", "flyq_core__mypyc", "cbor2", "click", "cramjam", "cronsim", "cython_runtime", "fastcrc", "msgspec",
    "rich", "typing_extensions", "uvloop", "webencodings", "__mp_main__", "_missing_stdlib_info",
    "avro", "fastavro", "jsonschema_rs",
}  # fmt: skip
"""None of these relies on a finalizer at exit. A package that is missing here only makes the exit slower."""
_KNOWN_PREFIXES = ("_cython_", "_sysconfigdata_")


@contextmanager
def collector_paused() -> Iterator[None]:
    """Use this around imports. They create many objects and little garbage, and would trigger repeated scans."""
    if not gc.isenabled():
        yield
        return
    modules = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > modules and not gc.get_freeze_count():
            # This moves the new objects to the oldest generation without scanning them.
            gc.freeze()
            gc.unfreeze()
        gc.enable()


def skip_final_collection() -> None:
    """Leave reference cycles to the operating system at exit, unless foreign code is imported from now on.

    A codec or plugin may rely on that collection, for example to flush a file that it never closes.
    """
    earlier = set(sys.modules)

    @atexit.register
    def freeze() -> None:
        packages = {name.partition(".")[0] for name in set(sys.modules) - earlier}
        if all(name.startswith(_KNOWN_PREFIXES) for name in packages - _KNOWN_PACKAGES):
            gc.freeze()
