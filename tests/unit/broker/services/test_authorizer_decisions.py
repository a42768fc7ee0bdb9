"""Single decisions of the authorizer: special principals, scopes, and the items of a request."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.model.errors import NotAuthorized
from flyq.model.security import ANONYMOUS, DEAD_LETTER_WRITER, Operation, ResourceKind
from flyq.security.authz.permissions import Permission

pytestmark = pytest.mark.interpreted


@pytest.mark.parametrize("acls_allow", [False, True])
@pytest.mark.parametrize(
    ("operation", "kind", "is_allowed"),
    [
        (Operation.WRITE, ResourceKind.TOPIC, True),
        (Operation.READ, ResourceKind.TOPIC, False),
        (Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, False),
    ],
)
def test_the_writer_of_dead_letters_may_only_write_to_topics(acls_allow, operation, kind, is_allowed):
    authorizer = Mock(_authorizer=Mock(allows=lambda *_: acls_allow))
    peer = SimpleNamespace(principal=DEAD_LETTER_WRITER, scopes=())
    assert RequestAuthorizer._allows(authorizer, peer, operation, kind, "name") == is_allowed


@pytest.mark.parametrize("allows_anonymous", [False, True])
def test_an_anonymous_client_needs_an_acl_for_itself(allows_anonymous):
    authorizer = Mock()
    authorizer._image().security.allows_anonymous = allows_anonymous
    with nullcontext() if allows_anonymous else pytest.raises(NotAuthorized, match="authentication required"):
        RequestAuthorizer._check_request_level(authorizer, Mock(peer=Mock(principal=ANONYMOUS)), Permission())


@pytest.mark.parametrize("remote", [False, True])
def test_only_a_remote_operation_always_needs_the_scope_describe(remote):
    request = Mock(peer=Mock(scopes=(Operation.IDEMPOTENT_WRITE,)))
    with pytest.raises(NotAuthorized, match="do not include describe") if remote else nullcontext():
        RequestAuthorizer._check_request(Mock(), Mock(), request, remote=remote)


@pytest.mark.parametrize(
    ("topics", "refused", "reports"), [(["open"], [], 0), (["open", "secret", "secret", "open"], [1, 2], 1)]
)
def test_adjacent_denials_are_reported_once_and_no_grant_is_remembered_with_them(topics, refused, reports):
    authorizer = Mock(_first_denial=lambda peer, topic: NotAuthorized() if topic == "secret" else None)
    request, per_item = Mock(message=Mock(topics=topics)), SimpleNamespace(items="topics", needs=str)
    assert list(RequestAuthorizer._denied_items(authorizer, Mock(), request, per_item)) == refused
    assert authorizer._report_denial.call_count == reports
    assert authorizer.grants.remember.called == (not refused)
