"""The exceptions that FlyQ raises. All derive from `FlyqError`."""

from flyq.model.errors import *  # noqa: F403
