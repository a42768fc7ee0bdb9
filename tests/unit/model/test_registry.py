"""Registries of strategies: built-in names, plug-ins through entry points, mistyped names."""

from __future__ import annotations

import asyncio
from importlib.metadata import EntryPoint
from unittest.mock import Mock

import pytest

from flyq.model import registry as registry_module
from flyq.model.errors import InvalidConfig, StorageFailed
from flyq.model.plugin_status import PluginStatus
from flyq.model.registry import Registry


class Points:
    """Stands for the installed entry points and counts how often they are read."""

    def __init__(self, *points: EntryPoint) -> None:
        self.points = points
        self.groups: list[str] = []

    def __call__(self, *, group: str) -> tuple[EntryPoint, ...]:
        self.groups.append(group)
        return self.points


@pytest.fixture
def installed(monkeypatch: pytest.MonkeyPatch) -> Points:
    points = Points(
        EntryPoint("plugged", "flyq.model.units:format_size", "flyq.retention"),
        EntryPoint("built-in", "flyq.model.units:parse_size", "flyq.retention"),
    )
    monkeypatch.setattr(registry_module, "entry_points", points)
    return points


def test_a_built_in_name_is_found_without_reading_entry_points(installed: Points) -> None:
    registry: Registry[object] = Registry("retention")
    strategy = registry.register("built-in", object())
    assert registry.get("built-in") is strategy
    assert installed.groups == []


def test_a_plug_in_is_found_by_its_entry_point_and_read_once(installed: Points) -> None:
    from flyq.model.units import format_size

    registry: Registry[object] = Registry("retention")
    assert registry.get("plugged") is format_size
    assert registry.get("plugged") is format_size
    assert registry.names() == ["built-in", "plugged"]
    assert installed.groups == ["flyq.retention"]


def test_a_plug_in_cannot_replace_a_built_in_strategy(installed: Points) -> None:
    registry: Registry[object] = Registry("retention")
    registered = registry.register("built-in", object())
    registry.names()
    assert registry.get("built-in") is registered


def test_an_unknown_name_suggests_the_nearest(installed: Points) -> None:
    registry: Registry[object] = Registry("retention")
    registry.register("time-and-size", object())
    with pytest.raises(InvalidConfig, match="no retention 'time-or-size'; did you mean 'time-and-size'"):
        registry.get("time-or-size")


def test_a_failed_import_is_repeated_only_on_request(installed: Points, monkeypatch: pytest.MonkeyPatch) -> None:
    installed.points += (EntryPoint("late", "flyq.model.units:LATE", "flyq.retention"),)
    registry: Registry[object] = Registry("retention")
    with pytest.raises(InvalidConfig, match="'late' cannot be loaded: AttributeError"):
        registry.get("late")
    assert registry.get("plugged")
    monkeypatch.setattr("flyq.model.units.LATE", "strategy", raising=False)
    with pytest.raises(InvalidConfig, match="'late' cannot be loaded: AttributeError"):
        registry.get("late")
    assert registry.retry("late") == registry.get("late") == "strategy"


def test_an_entry_point_that_is_listed_twice_is_no_conflict(installed: Points) -> None:
    installed.points *= 2
    assert Registry("retention").get("plugged")


@pytest.mark.parametrize(("prefer_last", "used"), [(False, "format_size"), (True, "parse_size")])
def test_a_name_of_two_packages_selects_the_same_plug_in_as_in_releases(installed: Points, caplog, prefer_last, used):
    installed.points += (EntryPoint("plugged", "flyq.model.units:parse_size", "flyq.retention"),)
    assert Registry("retention", prefer_last=prefer_last).get("plugged").__name__ == used
    assert "registered more than once" in caplog.text and f"using flyq.model.units:{used}" in caplog.text


def test_unreadable_entry_points_affect_only_plug_ins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_module, "entry_points", lambda group: 1 / 0)
    registry: Registry[object] = Registry("retention")
    registry.register("built-in", object())
    assert registry.names() == ["built-in"]
    with pytest.raises(InvalidConfig, match="entry points are unreadable: ZeroDivisionError"):
        registry.get("plugged")


class Unprintable(BaseException):
    def __repr__(self) -> str:
        raise ValueError


@pytest.mark.parametrize("error", [asyncio.CancelledError, GeneratorExit, StorageFailed, Unprintable])
def test_any_error_of_a_plug_in_is_its_own_failure(installed: Points, error: type[BaseException]) -> None:
    """A `StorageFailed` that passed the guard would stop the broker."""
    registry: Registry[object] = Registry("retention")
    status = PluginStatus()
    with pytest.raises(InvalidConfig, match=f"retention 'plugged' failed: {error.__name__}"):
        registry.call("plugged", Mock(side_effect=error), status)
    assert status.failures["retention"].name == "plugged"
    assert registry.call("plugged", lambda _: 7, status) == 7
    assert not status.failures


def test_an_error_of_a_built_in_strategy_is_not_hidden() -> None:
    registry: Registry[int] = Registry("retention")
    registry.register("built-in", 0)
    with pytest.raises(ZeroDivisionError):
        registry.call("built-in", lambda strategy: 1 / strategy)


def test_a_name_is_taken_once() -> None:
    registry: Registry[object] = Registry("retention")
    registry.register("a", object())
    with pytest.raises(ValueError, match="already registered"):
        registry.register("a", object())
