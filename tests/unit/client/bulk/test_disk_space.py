"""When a preview warns that the disks are too small."""

import re
from contextlib import nullcontext

import pytest

from flyq.client.bulk.disk_space import Addition, check_room, free_bytes, space_warnings
from flyq.model.errors import StorageFull
from flyq.model.messages.broker import DescribeBrokerResponse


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


@pytest.mark.parametrize(
    ("additions", "min_insync", "free", "refusal"),
    [
        ([], 1, {1: 0}, "the disk of broker 1 is full"),
        ([], 1, {}, None),
        ([], 2, {1: 5}, None),  # brokers are down, which is not a lack of space
        ([Addition(10, 1)], 1, {1: None}, None),
        ([Addition(10, 1)], 1, {1: 10}, "broker 1 has only 10 B of about 10 B"),
        ([Addition(10, 3)], 2, {1: 0, 2: 11, 3: 11}, None),
        ([Addition(10, 3)], 2, {1: 0, 2: 9, 3: 11}, "broker 1 is full, and broker 2 has only 9 B"),
        ([Addition(10, 1)] * 4, 1, {1: 0, 2: 21, 3: 21}, None),
        ([Addition(10, 1)] * 4, 1, {1: 0, 2: 19, 3: 19}, "of about 20 B"),
        ([Addition(30, 1)], 1, {1: 20, 2: 20}, "of about 30 B"),
    ],
)
def test_replace_needs_room_on_enough_brokers(additions, min_insync, free, refusal):
    with pytest.raises(StorageFull, match=refusal) if refusal else nullcontext():
        check_room(additions, min_insync, free)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, None),
        ({"disk_total": 100}, None),
        ({"disk_free": 14, "disk_total": 100}, 14),
        ({"disk_free": 15, "disk_total": 100}, None),
        ({"disk_free": 50, "disk_total": 100, "disk_full": True}, 0),
    ],
)
def test_only_the_room_of_a_low_or_full_disk_is_known(fields, expected):
    assert free_bytes(DescribeBrokerResponse(1, "c", "", **fields)) == expected
