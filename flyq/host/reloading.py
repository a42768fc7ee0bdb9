"""Values that come from files which may be replaced while the program runs, such as credentials.

The files are read before each use, and the value is loaded again if their content has changed. While they are missing
or unusable, as in the middle of their replacement, the last value stays in use. A file may also get a credential before
the server does, so the last accepted value is kept until the server accepts a new one.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from flyq.host.concurrency.shared_call import SharedCall
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import AuthenticationFailed, ConfigError, FlyqError
from flyq.model.limits import MIB

T = TypeVar("T")
R = TypeVar("R")

_log = logging.getLogger("flyq.client")

_MAX_FILE_BYTES = 16 * MIB
_READ_SECONDS = 5.0
"""How long a stalled file system may delay a caller that can use the last value instead."""
_NO_DIGEST = b""


class Loaded(NamedTuple, Generic[T]):
    """A value, and the `digest_files` from before it was loaded, if that is known."""

    value: T
    digest: bytes = _NO_DIGEST


def is_read_once(path: str) -> bool:
    """Return whether `path` is a pipe or device, where a second read would get other content or wait forever."""
    return os.path.exists(path) and not os.path.isfile(path)


def digest_files(paths: Sequence[str]) -> bytes:
    """Return a value that changes with the files' content. It is constant for a pipe, which can be read only once."""
    digest = hashlib.sha256()
    for path in paths:
        if is_read_once(path):
            return _NO_DIGEST
        try:
            digest.update(hashlib.sha256(OsFileSystem().read_bytes(path, limit=_MAX_FILE_BYTES)).digest())
        except (OSError, ValueError):  # loading the file reports the cause
            digest.update(b"unreadable")
    return digest.digest()


def _identity(value: T) -> T:
    """Unlike a lambda, this lets a client be pickled before it connects."""
    return value


class Reloading(Generic[T]):
    """The value of `load`, which reads `paths` and raises `ConfigError`. Any event loop may use it."""

    def __init__(self, paths: Sequence[str], load: Callable[[], T], loaded: Loaded[T] | None = None) -> None:
        self._paths = paths
        self._load = load
        self._loaded = loaded
        self._accepted = None if loaded is None else loaded.value
        self._refused: T | None = None
        self._problem = ""
        self._call = SharedCall("flyq-files", self._reload)

    @classmethod
    def constant(cls, value: T) -> Reloading[T]:
        """Wrap a value that comes from no file."""
        return cls((), partial(_identity, value), Loaded(value))

    async def current(self) -> T:
        """Return the value. Raises `ConfigError` only if it has never been loaded."""
        if self._loaded is None:
            return await self._call.result()
        if not self._paths:
            return self._loaded.value
        try:
            async with asyncio.timeout(_READ_SECONDS):
                return await self._call.result()
        except TimeoutError:
            return self._loaded.value

    @property
    def accepted(self) -> T:
        """The last value that a server accepted, or else the first that was loaded."""
        assert self._accepted is not None
        return self._accepted

    async def use(
        self,
        attempt: Callable[[T, bool], Awaitable[R]],
        is_refusal: Callable[[FlyqError, bool], bool] = lambda error, _: isinstance(error, AuthenticationFailed),
    ) -> R:
        """Call `attempt` with the current value, and if a new value is refused, again with the accepted one.

        The second argument of both functions says whether the value is new. If both values are refused, this raises
        the new one's error.
        """
        value = await self.current()
        if value == self.accepted:
            return await attempt(value, False)
        try:
            result = await attempt(value, True)
        except FlyqError as refusal:
            if not is_refusal(refusal, True):
                raise
            try:
                result = await attempt(self.accepted, False)
            except FlyqError as error:
                raise (refusal if is_refusal(error, False) else error) from None
            if value != self._refused:
                self._refused = value
                _log.warning("keeping the earlier credentials until the new ones are accepted: %s", refusal.message)
        else:
            self._accepted = value
        return result

    def replace(self, value: T, *, is_accepted: bool) -> None:
        """Use `value` until the files change."""
        assert self._loaded is not None
        self._loaded = Loaded(value, self._loaded.digest)
        if is_accepted:
            self._accepted = value

    def _reload(self) -> T:
        digest, problem = digest_files(self._paths), ""
        if self._loaded is None:
            self._accepted = self._load()
            self._loaded = Loaded(self._accepted, digest)
        elif digest not in (self._loaded.digest, _NO_DIGEST):
            try:
                self._loaded = Loaded(self._load(), digest)
            except ConfigError as error:
                problem = error.message
        if problem and problem != self._problem:
            _log.warning("keeping the credentials that were read earlier: %s", problem)
        self._problem = problem
        return self._loaded.value


class FileSecret(str):
    """A password or token that remembers its file, and can be passed wherever a string is expected."""

    __slots__ = ("load", "path")

    path: str
    load: Callable[[], str]
    """Reads the secret from `path` again. It must be picklable, because settings travel to child processes."""

    @classmethod
    def of(cls, text: str, path: str, load: Callable[[], str]) -> FileSecret:
        secret = cls(text)
        secret.path, secret.load = path, load
        return secret


_PLAIN_SECRETS: dict[tuple[str, str], tuple[str, FileSecret]] = {}
"""The results of `plain_secret` with their originals, by path and text."""


def plain_secret(secret: FileSecret) -> str:
    """Return an exact `str`, which YAML and other serializers require. `reloading_secret` knows it by its identity."""
    key = secret.path, str(secret)
    text, _ = _PLAIN_SECRETS.get(key, (key[1], secret))
    _PLAIN_SECRETS[key] = text, secret
    return text


def reloading_secret(secret: str) -> Reloading[str]:
    """Follow the file of a `FileSecret`, or of a result of `plain_secret`. Any other string is constant."""
    secret = next((original for text, original in list(_PLAIN_SECRETS.values()) if text is secret), secret)
    if isinstance(secret, FileSecret):
        return Reloading((secret.path,), secret.load, Loaded(str(secret)))
    return Reloading.constant(secret)
