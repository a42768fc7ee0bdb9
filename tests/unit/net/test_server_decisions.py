"""Single decisions of a server connection about writes that were abandoned and sessions that have ended."""

from functools import partial
from unittest.mock import Mock

import pytest

from flyq.model.errors import AuthenticationFailed
from flyq.model.messages.core import ProduceRequest
from flyq.net.server import ServerConnection, _is_login
from flyq.protocol.apis import AUTHENTICATE, METADATA, PRODUCE
from flyq.protocol.assembler import Frame
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import FrameHeader, Kind

pytestmark = pytest.mark.interpreted


def frame(api=PRODUCE, kind=Kind.REQUEST, acks=1):
    metadata = memoryview(encode_message(ProduceRequest([], acks)))
    return Frame(FrameHeader(kind, api.key, 0, 1, len(metadata), 0, 0), metadata, memoryview(b""), 0)


def connection_with(*methods, **attributes):
    """Return a mock that has the real `methods`."""
    connection = Mock(_produce_key=PRODUCE.key, **attributes)
    for name in methods:
        setattr(connection, name, partial(getattr(ServerConnection, name), connection))
    return connection


@pytest.mark.parametrize(
    ("waiting", "is_closed", "is_backlogged", "has_left", "is_dropped"),
    [
        ([frame(acks=0), frame()], False, True, True, True),
        ([frame()], True, True, True, False),
        ([frame()], False, False, True, False),
        ([frame()], False, True, False, False),
        ([frame(acks=0)], False, True, True, False),
        ([frame(METADATA)], False, True, True, False),
        ([frame(kind=Kind.HEARTBEAT)], False, True, True, False),
    ],
)
def test_only_a_delayed_write_that_its_client_may_resend_is_dropped(
    waiting, is_closed, is_backlogged, has_left, is_dropped
):
    connection = connection_with("_drop_abandoned_writes", "_is_acknowledged_write", "_is_acks0_write")
    connection._waiting, connection._client_has_closed = waiting, lambda: has_left
    connection._throttle = Mock(is_closed=is_closed, is_backlogged=lambda now: is_backlogged)
    assert connection._drop_abandoned_writes() == connection._fail.called == is_dropped


@pytest.mark.parametrize("other", [frame(METADATA, acks=0), frame(kind=Kind.HEARTBEAT, acks=0)])
def test_only_a_produce_request_is_a_write_without_acknowledgement(other):
    assert not ServerConnection._is_acks0_write(None, other)


def test_only_a_request_to_authenticate_is_a_login():
    frames = frame(AUTHENTICATE), frame(METADATA), frame(AUTHENTICATE, Kind.HEARTBEAT)
    assert [_is_login(it.header) for it in frames] == [True, False, False]


@pytest.mark.parametrize(
    ("session", "is_valid", "error", "is_overdue", "closes"),
    [
        (None, False, AuthenticationFailed(), True, False),
        ("session", True, AuthenticationFailed(), True, False),
        ("session", False, AuthenticationFailed(), False, True),
        ("session", False, None, True, True),
        ("session", False, None, False, False),
    ],
    ids=["anonymous", "valid", "revoked", "expired", "awaiting renewal"],
)
def test_a_connection_closes_if_its_session_is_revoked_or_overdue(session, is_valid, error, is_overdue, closes):
    connection = connection_with("_close_if_session_ended", "_session_has_ended", peer=Mock(session=session))
    connection._login.is_valid.return_value = is_valid
    connection._registry.session_error.return_value = error
    connection._close_if_expired.return_value = is_overdue
    assert connection._close_if_session_ended() == closes
    assert connection._fail.called == (closes and error is not None)
