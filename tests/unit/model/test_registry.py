"""Registries of strategies: built-in names, plug-ins through entry points, mistyped names."""

from __future__ import annotations

from importlib.metadata import EntryPoint

import pytest

from flyq.model import registry as registry_module
from flyq.model.errors import InvalidConfig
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


def test_a_name_is_taken_once() -> None:
    registry: Registry[object] = Registry("retention")
    registry.register("a", object())
    with pytest.raises(ValueError, match="already registered"):
        registry.register("a", object())
