"""Messages that read and change the level of a broker's own log messages."""

from __future__ import annotations

from flyq.model.messages.core import Message

LOG_LEVELS = ("debug", "info", "warning", "error")

# -- describe_log_level (84), alter_log_level (85) --------------------------------------------------------


class DescribeLogLevelRequest(Message):
    """Asks for the receiving broker's log level."""


class DescribeLogLevelResponse(Message):
    level: str = ""


class AlterLogLevelRequest(Message):
    """Sets the receiving broker's log level, until it restarts or reloads its configuration."""

    level: str
    validate_only: bool = False


class AlterLogLevelResponse(Message):
    """`previous` is the level before the request."""

    previous: str = ""
