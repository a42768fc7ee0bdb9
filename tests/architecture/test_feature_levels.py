"""A broker serves at one feature level (M9), so only the metadata and a few steps of a start may ask for one."""

import pytest

from tests.support.commands import CHECKOUT

pytestmark = pytest.mark.interpreted

BEFORE_SERVING = {
    "app/offline/recovery.py",
    "app/offline/superuser.py",
    "broker/cluster/clustered.py",
    "broker/cluster/metadata_watch.py",
    "broker/cluster/registrar.py",
    "broker/cluster/rollback_check.py",
}


def test_only_code_that_runs_before_the_level_is_raised_names_a_level() -> None:
    package = CHECKOUT / "flyq"
    found = {
        path.relative_to(package).as_posix() for path in package.rglob("*.py") if "feature_levels" in path.read_text()
    }
    assert {name for name in found if not name.startswith(("metadata/", "model/"))} == BEFORE_SERVING
