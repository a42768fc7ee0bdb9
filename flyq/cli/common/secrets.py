"""Secrets that a command is given: from a file, the environment, standard input or a prompt.

Never as an argument: everybody on the machine could read it.
"""

from __future__ import annotations

import os
import sys

import click

from flyq.cli.common.input import open_input
from flyq.model.errors import UsageError
from flyq.model.limits import KIB
from flyq.model.text import Utf8Transcoder, decode_text

NEW_PASSWORD = "FLYQ_NEW_PASSWORD"
_MOST = 4 * KIB


def new_password(path: str | None) -> str:
    """The password for somebody: the first line of the file `path` (`-` = standard input), else from the environment,
    else typed twice. Raises `UsageError`."""
    if path is not None:
        return _checked(_first_line(path), f"the file {path}" if path != "-" else "standard input")
    if NEW_PASSWORD in os.environ:
        return _checked(os.environ[NEW_PASSWORD].rstrip("\r\n"), NEW_PASSWORD)
    if not sys.stdin.isatty():
        raise UsageError(f"no password: give --password-file FILE (- = standard input) or {NEW_PASSWORD}")
    return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))


def _first_line(path: str) -> str:
    source = open_input(path)
    transcoder = Utf8Transcoder("the password file")
    data = b""
    try:
        while b"\n" not in data and len(data) <= _MOST and (more := source.read(_MOST)):
            data += transcoder.feed(more)
        data += transcoder.feed(b"", final=b"\n" not in data)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from None
    finally:
        if path != "-":
            source.close()
    return decode_text(data.partition(b"\n")[0], "the password file").rstrip("\r")


def _checked(password: str, source: str) -> str:
    if not password:
        raise UsageError(f"{source} holds no password")
    if len(password) > _MOST:
        raise UsageError(f"{source} holds more than a password")
    return password
