"""A grant is remembered only if its keys cover everything that the checks read."""

from unittest.mock import Mock

import pytest

from flyq.model.security import Operation
from flyq.security.authz.permissions import Permission

KEYED = Permission(each=Mock(key="topic_id"))


@pytest.mark.parametrize(
    ("permission", "expected"),
    [
        (KEYED, True),
        (Permission(), False),
        (Permission(each=Mock(key="")), False),
        (KEYED._replace(whole=Mock()), False),
        (KEYED._replace(on_transactional_id=Operation.WRITE), False),
        (KEYED._replace(on_transactional_id=Operation.WRITE, request_key="transactional_id"), True),
    ],
)
def test_which_grants_can_be_remembered(permission, expected):
    assert permission.can_be_remembered == expected
