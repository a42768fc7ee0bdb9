"""Fixtures of the compatibility tests."""

import functools
from collections.abc import Callable

import pytest

from tests.compat.versions import RELEASES, Version, extract_release


@pytest.fixture(scope="session")
def extract(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Version]:
    return functools.cache(lambda name: extract_release(tmp_path_factory.mktemp("release"), name))


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest, extract: Callable[[str], Version]) -> Version:
    return extract(request.param)
