"""Fixtures of the compatibility tests."""

import pytest

from tests.compat.versions import Version, extract_release


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Version:
    return extract_release(tmp_path_factory.mktemp("release"))
