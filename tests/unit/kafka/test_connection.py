"""Which waiting requests a Kafka connection starts, and which responses it sends."""

from collections import deque
from itertools import count
from unittest.mock import Mock

import pytest

from flyq.kafka import connection as module
from flyq.kafka.connection import KafkaConnection
from flyq.model.errors import FlyqError, MalformedFrame
from flyq.net.server import MAX_IN_FLIGHT

pytestmark = pytest.mark.interpreted

PRODUCE, FETCH, METADATA, JOIN_GROUP, SASL_HANDSHAKE, SHARE_FETCH = 0, 1, 3, 11, 17, 78
ENDED = {"_close_if_session_ended.return_value": True}
QUOTA = {"_registry.meter": "meter"}


def connection_with(changes):
    connection = Mock(_in_flight=0, _writes_in_flight=0, _exchanges=[], _writing_paused=False, _now=lambda: 1.0)
    connection._has_written = connection._has_acks0_writes = connection._state.is_draining = False
    connection._is_open = connection._responses_in_sequence = True
    connection._session.mechanism = connection._registry.meter = None
    for check in (
        connection._close_if_session_ended,
        connection._drop_abandoned_writes,
        connection._throttle.must_wait,
    ):
        check.return_value = False
    connection.configure_mock(**changes)
    return connection


def serve(keys, changes):
    frames = deque(Mock(header=Mock(api_key=key)) for key in keys)
    connection = connection_with({"_waiting": frames, **changes})
    KafkaConnection._serve(connection)
    return connection


@pytest.mark.parametrize(
    ("key", "changes", "starts"),
    [
        (PRODUCE, {}, True),
        (PRODUCE, {"_in_flight": MAX_IN_FLIGHT - 1}, True),
        (PRODUCE, {"_in_flight": MAX_IN_FLIGHT}, False),
        (PRODUCE, {"_writing_paused": True}, False),
        (PRODUCE, {"_writing_paused": True, "_state.is_draining": True}, True),
        (PRODUCE, {"_exchanges": [Mock(key=PRODUCE)]}, True),
        (PRODUCE, {"_exchanges": [Mock(key=FETCH)]}, False),
        (JOIN_GROUP, {"_exchanges": [Mock(key=JOIN_GROUP)]}, False),
        (PRODUCE, {"_exchanges": [Mock(key=PRODUCE)], "_session.mechanism": "PLAIN"}, False),
        (PRODUCE, ENDED, False),
        (SASL_HANDSHAKE, ENDED, True),
        (PRODUCE, {**ENDED, "_session.mechanism": "PLAIN"}, True),
        (PRODUCE, QUOTA, True),
        (PRODUCE, {"_throttle.must_wait.return_value": True}, True),
        (PRODUCE, {**QUOTA, "_throttle.must_wait.return_value": True}, False),
        (PRODUCE, {**QUOTA, "_drop_abandoned_writes.return_value": True}, False),
        (METADATA, {**QUOTA, "_drop_abandoned_writes.return_value": True}, True),
    ],
)
def test_when_a_request_starts(key, changes, starts):
    assert serve([key], changes)._start.called == starts


def test_a_quota_does_not_delay_the_rest_of_a_request(monkeypatch):
    monkeypatch.setattr(module, "_continues_request", lambda frame: True)
    assert serve([PRODUCE], {**QUOTA, "_throttle.must_wait.return_value": True})._start.called


@pytest.mark.parametrize(
    ("requests", "step", "started", "yields"), [(2, 0, 2, False), (2, 1, 1, True), (1, 1, 1, False)]
)
def test_a_backlog_yields_to_other_connections_after_its_turn(requests, step, started, yields):
    connection = serve([PRODUCE] * requests, {"_now": count(1, step).__next__})
    assert (connection._start.call_count, connection._loop.call_soon.called) == (started, yields)


def respond(key, result, changes=None, **exchange):
    connection = connection_with(changes or {})
    KafkaConnection._respond(connection, Mock(**{"key": key, "part": None, **exchange}), result)
    return connection


@pytest.mark.parametrize(
    ("key", "changes", "is_sent"),
    [
        (FETCH, {"_state.responds_to_all": False}, True),
        (PRODUCE, {"_responses_in_sequence": False}, False),
        (FETCH, {"_is_open": False, "_state.responds_to_all": False}, False),
        (FETCH, {"_is_open": False, "_state.responds_to_all": True}, True),
        (PRODUCE, {"_is_open": False, "_state.responds_to_all": False}, True),
    ],
)
def test_a_closing_connection_still_acknowledges_writes_unless_a_response_is_missing(key, changes, is_sent):
    assert respond(key, [b"body"], changes)._send.called == is_sent


def test_the_response_to_a_part_waits_for_the_other_parts():
    connection = respond(PRODUCE, [b"body"], part="part")
    assert connection._respond_to_part.called and not connection._send.called


@pytest.mark.parametrize(("key", "is_checked"), [(FETCH, True), (SHARE_FETCH, True), (METADATA, False)])
def test_the_session_is_checked_again_before_records_are_sent(key, is_checked):
    assert respond(key, [b"body"])._close_if_session_ended.called == is_checked


@pytest.mark.parametrize(("result", "is_acks0"), [(None, True), ([b"body"], False)])
def test_a_write_without_a_response_is_noted(result, is_acks0):
    connection = respond(PRODUCE, result)
    assert connection._has_written and connection._has_acks0_writes == is_acks0 and not connection._fail.called


@pytest.mark.parametrize(("error", "reported"), [(MalformedFrame(), MalformedFrame), (KeyError(), FlyqError)])
def test_an_error_without_a_response_ends_the_connection(error, reported):
    connection = respond(METADATA, error)
    assert type(connection._fail.call_args.args[0]) is reported and not connection._responses_in_sequence


@pytest.mark.parametrize(("call", "released"), [(None, None), (Mock(payload_released="future"), "future")])
def test_memory_is_released_once_the_call_has_released_its_payload(call, released):
    respond(METADATA, [b"body"], call=call, cost=7)._release.assert_called_once_with(7, released)
