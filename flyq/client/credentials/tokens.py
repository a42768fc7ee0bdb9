"""Sources of tokens: a string, a file or the application's function. Any event loop may use them."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Protocol, TypeAlias

from flyq.host.concurrency.shared_call import SharedCall
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.reloading import Reloading
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable, ConfigError, UsageError
from flyq.model.inputs.text import decode_text
from flyq.model.limits import MIB
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH

TokenFunction: TypeAlias = Callable[[], str | Awaitable[str]]
"""Returns a current token. It may be a coroutine function."""

TOKEN_UNAVAILABLE = "token_unavailable"
"""The detail of a `BrokerUnreachable` whose cause is the source of tokens, and not a broker."""


class TokenSource(Protocol):
    async def get(self, timeout: float) -> str:
        """Return a current token. Raises `AuthenticationFailed`, or the error of `unavailable`."""
        ...

    def discard(self, token: str) -> None:
        """Do not return this token from a cache, because a broker has refused it."""
        ...


def unavailable(reason: str) -> BrokerUnreachable:
    """Return the retriable error for a source that has no token now, so that the client waits as for a broker."""
    return BrokerUnreachable(f"cannot obtain a token: {reason}", {TOKEN_UNAVAILABLE: True})


def token_problem(token: str) -> str:
    """Return why text cannot be sent as a token, without quoting it, or "" if it can."""
    if not token:
        return "is empty"
    if len(token) > MAX_TOKEN_LENGTH:
        return f"has {len(token)} characters, but the limit is {MAX_TOKEN_LENGTH}"
    if found := re.search(r"[^!-~]", token):
        return f"has a space, line break or other invalid character at position {found.start() + 1}"
    return ""


def checked_token(text: str) -> str:
    """Return a stored token without surrounding white space. Raises `AuthenticationFailed`."""
    if problem := token_problem(token := text.strip()):
        raise AuthenticationFailed(f"malformed token: it {problem}")
    return token


def bearer_message(token: str, extensions: Mapping[str, str] | None = None) -> bytes:
    """Return the client's message of SASL OAUTHBEARER (RFC 7628, 3.1)."""
    pairs = "".join(f"{key}={value}\x01" for key, value in (extensions or {}).items())
    return f"n,,\x01auth=Bearer {token}\x01{pairs}\x01".encode()


def token_in_file(path: str) -> Reloading[str]:
    path = os.path.abspath(path)  # the application may change its directory later
    return Reloading((path,), partial(_read_token, path))


def _read_token(path: str) -> str:
    try:
        token = decode_text(OsFileSystem().read_bytes(path, limit=MIB), f"token file {path}").strip()
    except (OSError, ValueError) as error:
        raise ConfigError(f"token file {path} cannot be read: {getattr(error, 'strerror', None) or error}") from None
    except UsageError as error:
        raise ConfigError(error.message) from None
    if problem := token_problem(token):
        raise ConfigError(f"token file {path} must contain only the token, but its text {problem}")
    return token


class StoredToken:
    """A token that is constant, or changes only with its file."""

    def __init__(self, read: Callable[[], Awaitable[str]]) -> None:
        self._read = read

    async def get(self, timeout: float) -> str:
        return checked_token(await self._read())

    def discard(self, token: str) -> None:
        """There is no cache."""


class CalledToken:
    """The application's function. It runs in a thread, and a coroutine that it returns in the client's event loop."""

    def __init__(self, function: TokenFunction) -> None:
        self._function = function
        self._call = SharedCall("flyq-token", self._call_function)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timeout = 0.0

    async def get(self, timeout: float) -> str:
        # The first login is in the application's loop, to which a coroutine's sessions and locks belong.
        self._loop = self._loop or asyncio.get_running_loop()
        self._timeout = timeout
        try:
            async with asyncio.timeout(timeout):
                return await self._call.result(min_hung_seconds=timeout)
        except TimeoutError:
            raise unavailable(f"the token function did not return within {timeout:g} s") from None

    def discard(self, token: str) -> None:
        """Any cache is the function's."""

    def _call_function(self) -> str:
        try:
            result: object = self._function()
            if inspect.isawaitable(result):
                result = self._wait_in_loop(result)
        except AuthenticationFailed:
            raise
        except BaseException as error:  # `SystemExit` would otherwise end the thread without a result
            raise unavailable(f"the token function raised {type(error).__name__}: {error}".rstrip(": ")) from error
        if not isinstance(result, str):
            raise unavailable(f"the token function must return str, not {type(result).__name__}")
        if problem := token_problem(result.strip()):
            raise unavailable(f"the result of the token function {problem}")
        return result.strip()

    def _wait_in_loop(self, result: Awaitable[object]) -> object:
        async def wait() -> object:
            return await result

        assert self._loop is not None
        future = asyncio.run_coroutine_threadsafe(wait(), self._loop)
        try:
            return future.result(self._timeout)
        finally:
            future.cancel()
