"""Configures logging in the commands that import an application."""

from __future__ import annotations

import logging


def configure_logging(level: str) -> None:
    """Log to standard error, unless the application has configured the root logger."""
    logging.basicConfig(level=level.upper(), format="%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s")
    for each in map(logging.getLogger, ("flyq", "django.tasks")):
        if each.level == logging.NOTSET:
            each.setLevel(level.upper())
    # By default, `dictConfig` disables every logger that already exists, which would hide failed records.
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if name.partition(".")[0] == "flyq" and isinstance(logger, logging.Logger):
            logger.disabled = False
