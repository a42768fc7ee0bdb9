"""When a preview warns that the disks are too small."""

import re

import pytest

from flyq.client.backup.disk_space import Addition, space_warnings


@pytest.mark.parametrize(
    ("additions", "usable", "brokers"),
    [
        ([Addition(10, 3)] * 3, {1: 30, 2: 29, 3: None}, ["2"]),
        ([Addition(10, 1)] * 3, {1: 10, 2: 10, 3: None}, []),
        ([Addition(30, 1)], {1: 20, 2: 20}, ["1", "2"]),
        ([], {1: -5}, []),
        ([Addition(30, 1)], {}, []),
    ],
)
def test_the_brokers_without_room_are_named(additions, usable, brokers):
    assert re.findall(r"broker (\d)", "".join(space_warnings("restore", additions, usable))) == brokers
