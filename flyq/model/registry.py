"""Registries of named strategies, and the guard through which plugins are loaded and called.

A plugin is an entry point in the group `flyq.<kind>`. Built-in names cannot be replaced. Each plugin is imported on its
own, on first use. However it fails, the caller gets an `InvalidConfig` with the detail `FAILURE`.
"""

from __future__ import annotations

import importlib
import logging
import operator
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from flyq.model.errors import InvalidConfig
from flyq.model.nearest import did_you_mean
from flyq.model.plugin_status import FAILURE, PluginFailure, PluginStatus

T = TypeVar("T")
R = TypeVar("R")

_log = logging.getLogger("flyq.plugins")

_MAX_CAUSE_CHARACTERS = 500


class WrongResult(Exception):
    """A plugin returned something that its interface does not allow. The message must not quote a record."""


def integer_result(result: Any) -> int:
    """Return a plugin's result as an `int`. Raises `WrongResult`."""
    try:
        return operator.index(result)
    except TypeError:
        raise WrongResult(f"it returned {type(result).__name__} instead of an integer") from None


def entry_points(*, group: str) -> Any:
    """Return the entry points in `group`. The import is deferred because it takes 40 ms and is rarely needed."""
    from importlib.metadata import entry_points as find

    return find(group=group)


class Registry(Generic[T]):
    """The strategies of one kind, by name. Any thread may use it.

    If the strategies `read_records`, the messages of their exceptions are kept out of logs and health reports.
    If several packages register a name, the first on `sys.path` is used, or the last with `prefer_last`.
    """

    def __init__(self, kind: str, *, read_records: bool = False, prefer_last: bool = False) -> None:
        self.kind = kind
        self._prefer_last = prefer_last
        self._read_records = read_records
        self._built_in: set[str] = set()
        self._known: dict[str, T] = {}
        self._installed: list[Any] | None = None
        self._scan_error = ""
        self._load_errors: dict[str, InvalidConfig] = {}

    def register(self, name: str, strategy: T) -> T:
        """Add a built-in strategy. Raises `ValueError` if the name is already registered."""
        if name in self._known:
            raise ValueError(f"{self.kind} {name!r} is already registered")
        self._built_in.add(name)
        self._known[name] = strategy
        return strategy

    def is_built_in(self, name: str) -> bool:
        return name in self._built_in

    def names(self) -> list[str]:
        """Return all names, including those of plugins. No plugin is imported."""
        return sorted({*self._known, *(point.name for point in self._entry_points())})

    # -- loading ------------------------------------------------------------------------------------------

    def get(self, name: str) -> T:
        """Return a strategy. Raises `InvalidConfig` if it is unknown or cannot be loaded.

        A failure is remembered until `retry`, because thousands of partitions may ask for the same plugin.
        """
        if name not in self._known:
            if (error := self._load_errors.get(name)) is not None:
                raise InvalidConfig(error.message, dict(error.details)) from error.__cause__
            self._load(name)
        return self._known[name]

    def retry(self, name: str) -> T:
        """Like `get`, but look for the plugin and import it again if it is not loaded yet."""
        if name not in self._known:
            self.scan()
            self._load(name)
        return self._known[name]

    def scan(self) -> None:
        """Read the installed entry points again. This takes milliseconds."""
        importlib.invalidate_caches()
        try:
            self._installed, self._scan_error = list(entry_points(group=f"flyq.{self.kind}")), ""
        except Exception as error:  # any installed package can have malformed metadata
            self._installed, self._scan_error = [], _describe(error)

    def _entry_points(self) -> list[Any]:
        if self._installed is None:
            self.scan()
        return self._installed or []

    def _load(self, name: str) -> None:
        points = {point.value: point for point in self._entry_points() if point.name == name}
        if self._scan_error:
            raise self._error(name, f"cannot be loaded: the entry points are unreadable: {self._scan_error}")
        if not points:
            message = f"there is no {self.kind} {name!r}"
            raise InvalidConfig(message + did_you_mean(name, self.names()), {FAILURE: f"{message} on this broker"})
        chosen = list(points)[-1 if self._prefer_last else 0]
        if len(points) > 1:
            _log.warning(
                "%s %r is registered more than once (%s); using %s", self.kind, name, ", ".join(points), chosen
            )
        try:
            self._known[name] = points[chosen].load()
        except KeyboardInterrupt:
            raise
        except BaseException as cause:
            self._load_errors[name] = error = self._error(name, f"cannot be loaded: {_describe(cause)}")
            raise error from cause
        self._load_errors.pop(name, None)

    # -- calling ------------------------------------------------------------------------------------------

    def call(self, name: str, use: Callable[[T], R], status: PluginStatus | None = None) -> R:
        """Return `use(strategy)`, and record the outcome in `status`.

        `use` must also check and convert the strategy's result, because that can run the plugin's code too.
        Raises `InvalidConfig` if a plugin is missing or fails. An error in a built-in strategy is raised unchanged.
        """
        try:
            strategy = self.get(name)
            result = use(strategy) if name in self._built_in else self._guarded(name, use, strategy)
        except InvalidConfig as error:
            if status is not None and FAILURE in error.details:
                cause = None if self._read_records else error.__cause__
                status.failed(self.kind, PluginFailure(name, error.details[FAILURE]), cause)
            raise
        if status is not None:
            status.clear(self.kind)
        return result

    def _guarded(self, name: str, use: Callable[[T], R], strategy: T) -> R:
        try:
            return use(strategy)
        except KeyboardInterrupt:
            raise
        except WrongResult as cause:
            raise self._error(name, f"failed: {cause}") from cause
        except BaseException as cause:  # includes SystemExit and CancelledError
            error = self._error(name, f"failed: {_describe(cause)}")
            if self._read_records:
                error.details = self._error(name, f"failed: {type(cause).__name__}").details
            raise error from cause

    def _error(self, name: str, problem: str) -> InvalidConfig:
        message = f"{self.kind.replace('-', ' ')} {name!r} {problem}"
        return InvalidConfig(message, {FAILURE: message})


def _describe(error: BaseException) -> str:
    """Return short, encodable text for an exception, even if its `__repr__` is faulty."""
    try:
        return repr(error)[:_MAX_CAUSE_CHARACTERS].encode(errors="backslashreplace").decode()
    except Exception:
        return type(error).__name__
