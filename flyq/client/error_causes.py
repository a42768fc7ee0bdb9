"""Walks the chain of an application's exception."""

from __future__ import annotations

from collections.abc import Iterator


def with_causes(error: BaseException | None, depth: int = 0) -> Iterator[BaseException]:
    """Yield the error, the errors that caused it, and the members of exception groups."""
    if error is None or depth > 10:  # causes can form a cycle
        return
    yield error
    for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__ or error.__context__,):
        yield from with_causes(inner, depth + 1)


def members_of(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and its nested groups, or else the error itself."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [member for inner in error.exceptions for member in members_of(inner)]
