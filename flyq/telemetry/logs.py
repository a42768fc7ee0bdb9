"""Log to stderr as text or JSON, one line per event.

Messages can contain untrusted text, so secrets are masked, control characters are escaped and line length is limited.
"""

from __future__ import annotations

import json
import logging
import sys
from typing import Any, TextIO

from flyq.model.log_escapes import escape_controls
from flyq.model.masking import mask, mask_strings

MAX_LINE = 8_000
"""The length limit of a message, in characters. In JSON, the limit applies separately to the traceback."""

_ROOT = "flyq"

settings_log = logging.getLogger(f"{_ROOT}.settings")
"""Reports changes of a running broker's settings, whatever the log level is."""
settings_log.setLevel(logging.INFO)


def escape(text: str) -> str:
    """Truncate `text` to `MAX_LINE` characters and escape its control characters, so that it stays on one line."""
    if len(text) > MAX_LINE:
        text = text[:MAX_LINE] + f"... ({len(text) - MAX_LINE} more characters)"
    return escape_controls(text, keeps_lines=False)


class TextFormatter(logging.Formatter):
    """Formats an event as `2026-01-31 12:00:00.123 WARNING flyq.broker message key=value`."""

    def format(self, record: logging.LogRecord) -> str:
        moment = self.formatTime(record, "%Y-%m-%d %H:%M:%S")
        line = f"{moment}.{int(record.msecs):03d} {record.levelname} {record.name} {record.getMessage()}"
        for key, value in _fields(record).items():
            line += f" {key}={value!r}" if isinstance(value, str) else f" {key}={value}"
        if record.exc_info:
            line += " | " + self.formatException(record.exc_info).replace("\n", " | ")
        return escape(mask(line))


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time (ms since 1970), level, logger, message, then the event's own fields."""

    def format(self, record: logging.LogRecord) -> str:
        event: dict[str, Any] = {
            "time": int(record.created * 1000),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": escape(mask(record.getMessage())),
        }
        event.update(mask_strings(_fields(record)))
        if record.exc_info:
            event["exception"] = mask(self.formatException(record.exc_info))[-MAX_LINE:]
        return json.dumps(event, default=lambda value: mask(str(value)))


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    fields = getattr(record, "fields", None)
    return fields if isinstance(fields, dict) else {}


def setup_logging(level: str = "info", form: str = "text", stream: TextIO | None = None) -> logging.Handler:
    """Send FlyQ's log events to `stream` (stderr by default), replacing any earlier setup.

    Raises `ValueError` for an unknown level or format.
    """
    number = logging.getLevelNamesMapping().get(level.upper())
    if number is None:
        raise ValueError(f"unknown log level {level!r}; choose from debug, info, warning, error")
    if form not in ("text", "json"):
        raise ValueError(f"unknown log format {form!r}; choose from text, json")
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(TextFormatter() if form == "text" else JsonFormatter())
    root = logging.getLogger(_ROOT)
    for old in list(root.handlers):
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(number)
    root.propagate = False
    return handler


def get_log_level() -> str:
    """Return the name of the level in effect, such as `info`."""
    return logging.getLevelName(logging.getLogger(_ROOT).getEffectiveLevel()).lower()


def set_log_level(level: str, reason: str) -> None:
    """Change the level for the whole process, and log that. Raises `ValueError` for an unknown level."""
    logging.getLogger(_ROOT).setLevel(level.upper())
    settings_log.info("the log level is %s (%s)", level, reason)
