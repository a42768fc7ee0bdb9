"""The error numbers of Confluent's API, which clients test. The first three digits are the HTTP status."""

from __future__ import annotations

from enum import IntEnum

from flyq.model.errors import FlyqError, NotRegistered, RegistryRefused

DETAIL = "error_code"
"""The key of the number in an error's `details`."""


class Code(IntEnum):
    """The cause of an error."""

    NO_SUBJECT = 40401
    NO_VERSION = 40402
    NO_SCHEMA = 40403
    SUBJECT_DELETED = 40404
    SUBJECT_NOT_DELETED = 40405
    VERSION_DELETED = 40406
    VERSION_NOT_DELETED = 40407
    NO_CONFIG = 40408
    NO_MODE = 40409
    INCOMPATIBLE = 40901
    INVALID_SCHEMA = 42201
    INVALID_VERSION = 42202
    INVALID_CONFIG = 42203
    INVALID_MODE = 42204
    NOT_PERMITTED = 42205
    REFERENCED = 42206
    INVALID_SUBJECT = 42208

    def error(self, message: str) -> FlyqError:
        """Return an error that carries this number."""
        kind = NotRegistered if self // 100 == 404 else RegistryRefused
        return kind(message, {DETAIL: int(self)})
