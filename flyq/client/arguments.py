"""Checks the arguments of public calls against their annotations, and converts durations and times.

The checks are lenient. They accept any number for an int, a pair for a `TopicPartition`, any iterable for a sequence,
anything with a truth value for a bool, and a falsy value for a parameter whose default is falsy. For speed, methods
that are called for every record do not use the `checked` decorator.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from enum import Enum
from functools import cache, wraps
from numbers import Real
from ssl import SSLContext
from types import UnionType
from typing import Any, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints, is_typeddict

from flyq.model.errors import InvalidName, InvalidRecord, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.timestamps import seconds_problem
from flyq.records.builder import check_timestamp
from flyq.records.scalars import plain_int

_FINER_UNITS = {"microseconds": range(10**15 + 1, 4 * 10**15), "nanoseconds": range(10**18 + 1, 4 * 10**18)}
"""Plausible times in each unit. They exclude numbers that mean "no limit", such as 10**18 and 2**62."""

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

_MILLISECOND = timedelta(milliseconds=1)
_SUBSTITUTES: dict[Any, Any] = {
    Any: object,
    int: (int, Real),
    float: (int, Real),
    bytes: (bytes, bytearray, memoryview),
    SSLContext: SSLContext.__mro__[-2],  # the C base class, because gevent replaces `SSLContext` with a subclass
}
_GROUP_INTERVALS = ("max_poll_interval_ms", "auto_commit_interval_ms")
"""Consumer arguments for which None and any string are also accepted, because a consumer without a group ignores them.
For a consumer in a group, `GroupSettings` validates them."""


def to_ms(duration: T | timedelta) -> T | int:
    """Convert a `timedelta` to milliseconds, rounding away from zero. Other values are returned unchanged."""
    if not isinstance(duration, timedelta):
        return duration
    return duration // _MILLISECOND if duration.days < 0 else -(-duration // _MILLISECOND)


def to_seconds(duration: T | timedelta) -> T | float:
    """Convert a `timedelta` to seconds. Other values are returned unchanged."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_timestamp(name: str, time: T | datetime) -> T | int:
    """Convert a `datetime` (local time if naive) to epoch milliseconds, and any integer to an `int`.

    Raises `UsageError` for an integer that is evidently in another unit.
    """
    if not isinstance(time, datetime):
        value = plain_int(time)
        if type(value) is int and (unit := _other_unit(value)) is not None:
            raise UsageError(f"{name}={value} is in {unit}; pass milliseconds since 1970, or a datetime")
        return cast("T | int", value)
    try:
        return check_timestamp(time)
    except InvalidRecord:
        raise UsageError(f"{name} must be a time from 1970 on, not {time!r}") from None


def _other_unit(timestamp: int) -> str | None:
    if seconds_problem(timestamp) is not None:
        return "seconds"
    return next((unit for unit, plausible in _FINER_UNITS.items() if timestamp in plausible), None)


def topic_names(topics: Iterable[str | Iterable[str]]) -> tuple[str, ...]:
    """Flatten a `*topics` argument, whose items are names or lists of names."""
    names = [name for item in topics for name in (item if _is_iterable(item) else [item])]
    if not all(isinstance(name, str) for name in names):
        raise UsageError("topics must be strings; pass partitions as partitions=[TopicPartition(...)]")
    return cast("tuple[str, ...]", tuple(names))


def wrong_type(name: str, expected: str, value: object) -> UsageError:
    """Return the error for an argument of the wrong type. It omits the value, which may be a password."""
    actual = type(value).__name__
    if isinstance(value, dict) and value:
        actual += f"[{_type_names(value)}, {_type_names(value.values())}]"
    elif type(value) in (list, tuple, set) and value:
        actual += f"[{_type_names(value)}]"
    return UsageError(f"{name} must be {expected}, not {actual}")


def check_records(records: object) -> None:
    """Check the argument of `send_many`, without looking at each record."""
    if not _is_iterable(records):
        raise wrong_type("records", "a list of records", records)
    if hasattr(type(records), "columns") and hasattr(type(records), "shape"):  # iterating would yield its columns
        raise UsageError(
            f"records must be a list of records, not {type(records).__name__}; pass its rows: "
            'to_dict("records") in pandas, to_dicts() in Polars, or to_pylist() in Arrow'
        )
    if isinstance(records, Mapping):  # iterating would yield only its keys
        raise UsageError(
            "records must be a list of records, not a dict; pass list(records.items()) to send keyed records, or "
            "[records] to send the dict as one value"
        )


def check_destination(topic: object, partition: object) -> None:
    """Check the types of a producer's `topic` and `partition`. An invalid topic name fails the delivery later."""
    try:
        hash(topic)
    except TypeError:
        raise InvalidName(f"a topic name must be str, not {type(topic).__name__}") from None
    if partition is not None and not isinstance(partition, int | Real):
        raise wrong_type("partition", "int | None", partition)


def check_listener(listener: object) -> None:
    """Refuse a rebalance listener whose code would never run. Each of its methods is optional."""
    if listener is None:
        return
    callbacks = ("on_partitions_assigned", "on_partitions_revoked", "on_partitions_lost")
    methods = {name: getattr(listener, name) for name in callbacks if hasattr(listener, name)}
    if not methods:
        raise UsageError(f"listener of type {type(listener).__name__} has none of the methods {', '.join(callbacks)}")
    for name, method in methods.items():
        if inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
            raise UsageError(f"the listener's {name} would never run, because it contains `yield`; remove that")


def _type_names(values: Any) -> str:
    return " | ".join(sorted({type(value).__name__ for value in values}))


def _is_iterable(value: object) -> bool:
    return (isinstance(value, Iterable) or hasattr(type(value), "__getitem__")) and not isinstance(value, str | bytes)


def _is_unset(parameter: inspect.Parameter, value: object) -> bool:
    if parameter.name in _GROUP_INTERVALS:
        return isinstance(value, str | None)
    return not parameter.default and isinstance(value, int | str | bytes | tuple | list | dict | None) and not value


def is_partition(value: object) -> bool:
    """Whether the value is a `TopicPartition` or an equivalent pair."""
    if not isinstance(value, tuple | list) or len(value) != 2:
        return False
    return isinstance(value[0], str) and isinstance(value[1], _SUBSTITUTES[int])


def _value_type(typed_dict: Any) -> Any:
    """Return `int` for a `TypedDict` of integers, and otherwise `Any`."""
    return int if all(hint is int for hint in get_type_hints(typed_dict).values()) else Any


def _expanded(annotation: str, namespace: Mapping[str, Any]) -> str:
    """Spell out the `TypedDict`, `Literal` and `Iterable[str]` aliases in an annotation, for an error message."""

    def expand(name: re.Match[str]) -> str:
        hint = namespace.get(name[0])
        if is_typeddict(hint):
            return f"Mapping[str, {_value_type(hint).__name__}]"
        if get_origin(hint) is Literal:
            return " | ".join(map(repr, get_args(hint)))
        return "Iterable[str]" if hint == Iterable[str] else name[0]

    return re.sub(r"\w+", expand, annotation)


def _mapping_of(key: Callable[[Any], bool], item: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: hasattr(value, "items") and all(key(k) and item(v) for k, v in value.items())


def _predicate(hint: Any) -> Callable[[Any], bool]:
    if is_typeddict(hint):  # accept any string key, because the broker may know more keys than this client
        return _mapping_of(_predicate(str), _predicate(_value_type(hint)))
    # A `Protocol` hint describes a rebalance listener. Any value is accepted here; `check_listener` validates it.
    if getattr(hint, "_is_protocol", False):
        return _predicate(Any)
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin in (Union, UnionType):
        # If a parameter can be a bool or a str, like `ssl`, the bool alternative accepts only True and False.
        options = [
            _predicate(Literal[True] if argument is bool and str in arguments else argument) for argument in arguments
        ]
        return lambda value: any(option(value) for option in options)
    if origin is Mapping:
        return _mapping_of(*map(_predicate, arguments))
    if origin in (Iterable, Collection, Sequence):
        item = _predicate(arguments[0])  # an iterator's items are not checked, because checking would consume them
        return lambda value: _is_iterable(value) and (not isinstance(value, Collection) or all(map(item, value)))
    if origin is TopicPartition:
        return is_partition
    if origin is bool:
        return lambda value: hasattr(value, "__bool__") or hasattr(value, "__len__")
    if origin is Literal:
        types = tuple(map(type, arguments))
    elif isinstance(origin, type) and issubclass(origin, Enum):
        types = (origin, *{type(member.value) for member in origin})
    else:
        types = _SUBSTITUTES.get(origin, origin)
    return lambda value: isinstance(value, types)


def _checker(function: Callable[..., Any]) -> Callable[[tuple[Any, ...], dict[str, Any]], None]:
    parameters, hints = inspect.signature(function).parameters, get_type_hints(function)
    # A `*topics` parameter is skipped here, because `topic_names` checks it.
    accepts = {
        name: _predicate(hints[name])
        for name, p in parameters.items()
        if name in hints and (name, p.kind) != ("topics", p.VAR_POSITIONAL)
    }
    positional = [name for name, p in parameters.items() if p.kind is p.POSITIONAL_OR_KEYWORD]
    rest = [name for name, p in parameters.items() if p.kind is p.VAR_POSITIONAL]

    def check(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        for name, value in (*zip(positional + rest * len(args), args, strict=False), *kwargs.items()):
            if name in accepts and not accepts[name](value) and not _is_unset(parameters[name], value):
                raise wrong_type(name, _expanded(str(parameters[name].annotation), function.__globals__), value)

    return check


def checked(function: F) -> F:
    """Make a function raise `UsageError`, naming the parameter, for an argument of the wrong type."""
    checker = cache(lambda: _checker(function))  # built on the first call, to keep imports fast

    def call(*args: Any, **kwargs: Any) -> Any:
        checker()(args, kwargs)
        return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    return cast(F, wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))


def checked_methods(cls: type[T]) -> type[T]:
    """Apply `checked` to every public method."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("_"):
            setattr(cls, name, checked(member))
    return cls
