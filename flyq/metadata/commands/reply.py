"""The result of a metadata command, returned to its proposer."""

from __future__ import annotations

from typing import Any

import msgspec

from flyq.model.errors import OK_CODE, FlyqError, error_from_code


class Reply(msgspec.Struct, frozen=True):
    """Either success with a small payload, or an error code with its message and details."""

    payload: dict[str, Any] = {}
    code: int = OK_CODE
    message: str = ""
    details: dict[str, Any] = {}

    @property
    def ok(self) -> bool:
        """Whether the command succeeded."""
        return self.code == OK_CODE

    def error(self) -> FlyqError | None:
        """Return the typed error, or None on success."""
        return None if self.ok else error_from_code(self.code, self.message, self.details)

    def unwrap(self) -> dict[str, Any]:
        """Return the payload, or raise the error."""
        if self.code != OK_CODE:
            raise error_from_code(self.code, self.message, self.details)
        return self.payload


def error_reply(error: FlyqError) -> Reply:
    """Return the reply that rejects a command with `error`."""
    return Reply({}, error.code, error.message, error.details)
