"""The marker `lowest_level`: a test's brokers have `broker.initial_feature_level = 1`, like upgraded ones.

It reaches the brokers in the test's process, and those that are started with `tests.support.commands.environment`.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest
from msgspec.structs import replace


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """A fixture would be too late for those of a wider scope."""
    if not item.get_closest_marker("lowest_level"):
        return (yield)
    from flyq.app.broker import Broker
    from tests.support.commands import MARKED_SETTINGS

    create = Broker.__init__

    def create_at_lowest_level(self, config, *arguments, **options):
        create(self, replace(config, broker=replace(config.broker, initial_feature_level=1)), *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Broker, "__init__", create_at_lowest_level)
        patch.setitem(MARKED_SETTINGS, "FLYQ_BROKER__INITIAL_FEATURE_LEVEL", "1")
        return (yield)
