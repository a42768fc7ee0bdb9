"""Single decisions of a server connection about waiting frames, abandoned writes and ended sessions."""

from collections import deque
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest

from flyq.model.errors import AuthenticationFailed
from flyq.model.messages.core import ProduceRequest
from flyq.net.server import MAX_IN_FLIGHT, ServerConnection, _is_login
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


def serve(frames, changes):
    connection = connection_with("_serve", _waiting=deque(frames), _in_flight=0, _now=lambda: 1.0)
    connection._is_logging_in = connection._writing_paused = connection._state.is_draining = False
    connection._registry.meter, connection._throttle.is_active = None, False
    connection._session_has_ended.return_value = False
    connection._throttle.take_next = lambda waiting, _: waiting.popleft()
    connection.configure_mock(**changes)
    connection._serve()
    return connection


ENDED = {"_session_has_ended.return_value": True}
DELAYED = {"_throttle.take_next": lambda *_: None}


@pytest.mark.parametrize(
    ("api", "changes", "starts"),
    [
        (PRODUCE, {"_in_flight": MAX_IN_FLIGHT - 1}, True),
        (PRODUCE, {"_in_flight": MAX_IN_FLIGHT}, False),
        (PRODUCE, {"_is_logging_in": True}, False),
        (PRODUCE, {"_writing_paused": True}, False),
        (PRODUCE, {"_writing_paused": True, "_state.is_draining": True}, True),
        (PRODUCE, ENDED, False),
        (PRODUCE, {**ENDED, "_close_if_session_ended.return_value": False}, True),
        (AUTHENTICATE, ENDED, True),
        (PRODUCE, DELAYED, True),
        (PRODUCE, {"_registry.meter": "meter"}, True),
        (PRODUCE, {**DELAYED, "_registry.meter": "meter"}, False),
        (PRODUCE, {**DELAYED, "_throttle.is_active": True}, False),
    ],
)
def test_when_a_request_starts(api, changes, starts):
    assert serve([frame(api)], changes)._start.called == starts


@pytest.mark.parametrize(
    ("frames", "changes", "looks"),
    [
        (1, {}, False),
        (1, {"_registry.meter": "meter"}, True),
        (1, {"_throttle.is_active": True}, True),
        (0, {"_registry.meter": "meter"}, False),
    ],
)
def test_abandoned_writes_are_looked_for_only_under_a_quota(frames, changes, looks):
    assert serve([frame()] * frames, changes)._drop_abandoned_writes.called == looks


@pytest.mark.parametrize("kind", [Kind.HEARTBEAT, Kind.RESPONSE])
def test_a_heartbeat_is_echoed_and_any_other_frame_ends_the_connection(kind):
    connection = serve([frame(kind=kind), frame()], {})
    is_heartbeat = kind == Kind.HEARTBEAT
    assert connection._echo.called == connection._start.called == is_heartbeat != connection._fail.called


@pytest.mark.parametrize(
    ("requests", "step", "started", "yields"), [(2, 0, 2, False), (2, 1, 1, True), (1, 1, 1, False)]
)
def test_a_backlog_yields_to_other_connections_after_its_turn(requests, step, started, yields):
    connection = serve([frame()] * requests, {"_now": count(1, step).__next__})
    assert (connection._start.call_count, connection._loop.call_soon.called) == (started, yields)
