"""A new standalone broker is marked only if it can never run under a release before 0.9."""

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.storage.datadir.created_since_0_9 import is_created_since_0_9, mark_new_standalone


@pytest.mark.parametrize(("offered_level", "is_marked"), [(1, False), (12, False), (13, True)])
def test_the_offered_level_decides(tmp_path, offered_level, is_marked):
    fs = OsFileSystem()
    mark_new_standalone(fs, str(tmp_path), offered_level)
    assert is_created_since_0_9(fs, str(tmp_path)) == is_marked
