"""Fixtures of the compatibility tests."""

import functools
from collections.abc import Callable

import pytest

from flyq.model.releases import LAST_LOW_LEVEL_RELEASE
from tests.compat.versions import PREVIOUS, RELEASES, Version, shared_release
from tests.support.plugins.once import BuildOnce


@pytest.fixture(scope="session")
def extract(build_once: BuildOnce) -> Callable[[str], Version]:
    return functools.partial(shared_release, build_once)


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest, extract: Callable[[str], Version], monkeypatch) -> Version:
    """Each release in turn. The test's own clients, but no other process, may connect to its brokers to store data."""
    monkeypatch.setattr("flyq.net.client.is_too_old", lambda version: False)
    return extract(request.param)


@pytest.fixture
def previous(extract: Callable[[str], Version]) -> Version:
    """The release from which a rolling upgrade starts."""
    return extract(PREVIOUS)


@pytest.fixture
def last_low_level(extract: Callable[[str], Version]) -> Version:
    """The release through which a rolling upgrade from a low feature level goes. Its brokers are not accepted."""
    return extract(LAST_LOW_LEVEL_RELEASE)
