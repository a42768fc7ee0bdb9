"""Handles standard streams that are closed or not UTF-8."""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress


def occupy_standard_streams() -> None:
    """Open the null device for each closed standard stream.

    Otherwise a socket could get that descriptor number and receive writes meant for the stream.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number, which is this one
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 - stays open until exit


def configure_output_encoding() -> None:
    """Make any text printable: files and pipes get UTF-8, and a terminal gets escapes for what its encoding lacks."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper):
        if stream.isatty():
            stream.reconfigure(errors="backslashreplace")
        else:
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def write_lines_at_once() -> None:
    """Keep no complete line of standard output in a buffer, which a kill would lose."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def flush_standard_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # an application may have closed or replaced it
            stream.flush()
