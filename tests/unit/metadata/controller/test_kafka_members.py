"""Which Kafka clients may commit a group's offsets, and which of their commits come too late."""

from types import SimpleNamespace

import pytest

from flyq.metadata.commands.group_commands import COMMIT_NUMBER_BITS
from flyq.metadata.controller.kafka_groups import (
    _check_member,
    _is_superseded,
    check_transaction_member,
)
from flyq.metadata.image.group_image import NO_GROUP
from flyq.model.errors import OK_CODE, FencedInstance, UnknownMember, WrongGroupType
from flyq.model.ids import KAFKA_MEMBER

KEY = (1, 0)
STABLE = SimpleNamespace(number=3, phase="stable")
NEXT_COORDINATOR = 1 << COMMIT_NUMBER_BITS


def group_with(*, classic=STABLE, share=False, left_temporarily=False):
    """Its only member is a static Kafka client, which owns `KEY`."""
    member = SimpleNamespace(kafka=object(), left_temporarily=left_temporarily)
    return SimpleNamespace(
        share=share, classic=classic, members={b"member": member}, owners={KEY: b"member"}, instances={"a": b"member"}
    )


def commit(generation=-1, member=b"", instance=None):
    return SimpleNamespace(generation=generation, member=member, instance=instance)


@pytest.mark.parametrize(
    ("named", "code"),
    [
        (commit(), OK_CODE),
        (commit(3, b"member", "a"), OK_CODE),
        (commit(generation=3), UnknownMember.code),
        (commit(member=b"other"), UnknownMember.code),
        (commit(instance="a"), FencedInstance.code),
        (commit(3, b"member", "b"), UnknownMember.code),
    ],
)
def test_a_transaction_names_no_member_or_a_current_one(named, code):
    assert check_transaction_member(group_with(), named, KEY) == code


def test_a_member_without_a_generation_may_commit_to_a_new_group():
    assert check_transaction_member(NO_GROUP, commit(member=b"member"), KEY) == OK_CODE


@pytest.mark.parametrize("check", [check_transaction_member, _check_member])
def test_a_share_group_has_no_offsets(check):
    assert check(group_with(share=True), commit(), KEY) == WrongGroupType.code


def test_a_static_member_that_has_left_may_not_commit():
    group = group_with(classic=None, left_temporarily=True)
    assert _check_member(group, commit(3, b"member"), KEY) == UnknownMember.code


@pytest.mark.parametrize(
    ("stored_seq", "stored_by", "is_superseded"),
    [
        (4, KAFKA_MEMBER, False),
        (5, KAFKA_MEMBER, True),
        (6, b"native", False),
        (NEXT_COORDINATOR + 6, KAFKA_MEMBER, False),
    ],
)
def test_only_a_kafka_commit_through_the_same_coordinator_supersedes_an_earlier_one(
    stored_seq, stored_by, is_superseded
):
    assert _is_superseded(5, SimpleNamespace(seq=stored_seq, member=stored_by)) == is_superseded
