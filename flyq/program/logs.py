"""Configures logging in the commands that import an application."""

from __future__ import annotations

import logging
import sys

from flyq.model.log_escapes import escape_controls
from flyq.model.masking import mask

_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


class _Formatter(logging.Formatter):
    """Escapes the control characters that a record's data may have put in a message, except newlines and tabs.

    It masks secrets only in FlyQ's own messages: what the application logs is its decision.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        if record.name.partition(".")[0] == "flyq":
            text = mask(text)
        return escape_controls(text, keeps_lines=True)


def configure_logging(level: str) -> None:
    """Log to standard error, unless the application has configured the root logger."""
    if not logging.root.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(_Formatter(_FORMAT))
        handler.addFilter(_is_not_on_console)
        logging.basicConfig(level=level.upper(), handlers=[handler])
        for other in logging.getLogger("django").handlers:
            if _writes_to_console(other) and other.formatter is None:  # as Django's default does with `DEBUG`
                other.setFormatter(handler.formatter)
    for each in map(logging.getLogger, ("flyq", "django.tasks")):
        if each.level == logging.NOTSET:
            each.setLevel(level.upper())
    # By default, `dictConfig` disables every logger that already exists, which would hide failed records.
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if (name.partition(".")[0] == "flyq" or name == "django.tasks") and isinstance(logger, logging.Logger):
            logger.disabled = False


def _is_not_on_console(record: logging.LogRecord) -> bool:
    """False if a handler of the application has printed the record on its way to the root logger."""
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        for handler in logger.handlers:
            if _writes_to_console(handler) and record.levelno >= handler.level and handler.filter(record):
                return False
        logger = logger.parent
    return True


def _writes_to_console(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stderr, sys.stdout)
