"""The writes of an adapter are authorized before they are submitted."""

from unittest.mock import Mock

import pytest

from flyq.broker.services.dispatcher import BrokerServices
from flyq.model.errors import NotAuthorized

pytestmark = pytest.mark.interpreted


def test_writes_without_a_principal_are_refused():
    services = Mock()
    with pytest.raises(NotAuthorized, match="no principal"):
        BrokerServices.execute_writes(services, Mock(peer=Mock(principal="")))
    assert not services._produce.submit.called


@pytest.mark.parametrize(("is_granted", "steps"), [(True, ["submit"]), (False, ["refuse_denied_writes", "submit"])])
def test_only_a_remembered_grant_replaces_the_check(is_granted, steps):
    services = Mock()
    services._authorizer.grants.cover = lambda *_: is_granted
    BrokerServices.execute_writes(services, Mock(peer=Mock(principal="User:anna")))
    assert [call[0].rpartition(".")[2] for call in services.method_calls] == steps
