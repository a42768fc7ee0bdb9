"""Regression tests for fuzzing findings. Inputs are derived from valid ones, so that they survive format changes."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from flyq.model.errors import InvalidRequest
from flyq.model.messages.core import ErrorResponse
from flyq.protocol.codec import decode_message, encode_message
from flyq.secondary.file_format import ROW
from tests.fuzz.checks import detect_hangs, feed
from tests.fuzz.target import CBOR
from tests.fuzz.targets import TARGETS


def unexpected_error(name: str, change: tuple[bytes, bytes] | None = None, *, document: object = None) -> object:
    """Change the bytes or document of a target's first seed, fix its checksums, and return any unexpected exception."""
    [target] = [target for target in TARGETS if target.name == name]
    data = target.seeds[0]
    if change is None:
        assert target.tree is not None
        data = data[: target.tree.offset] + CBOR.dump(document)
    else:
        assert change[0] in data and len(change[0]) == len(change[1])
        data = data.replace(*change)
    assert target.seal is not None
    with detect_hangs():
        return feed(target, target.seal(data))


def test_an_index_with_a_non_text_strategy_is_rejected() -> None:
    assert unexpected_error("index", (b"sparse-bytes", b"sparse\xffbytes")) is None


def test_leader_epochs_are_whole_numbers() -> None:
    assert unexpected_error("leader-epochs", document=[[1, float("inf")]]) is None
    assert unexpected_error("leader-epochs", document=[[1, 0], ["4", 70]]) is None


def test_a_secondary_index_whose_table_points_outside_the_file_is_damaged() -> None:
    first_row = ROW.pack(0, 0, 0)
    for wrong in (ROW.pack(2**31, 0, 0), ROW.pack(0, 2**31, 0), ROW.pack(0, 0, 2**31)):
        assert unexpected_error("secondary-index", (first_row, wrong)) is None


def test_a_journal_whose_cluster_id_is_not_text_is_damaged() -> None:
    """The header's length was computed after replacing invalid bytes, so records were read from the wrong position."""
    assert unexpected_error("journal", (b"fuzz", b"fu\xffz")) is None


def _login(body: bytes, charset: str = "utf-8", *, missing: int = 0, coding: str = "identity") -> object:
    """Post a login form and return any unexpected exception."""
    [target] = [target for target in TARGETS if target.name == "http"]
    head = (
        "POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded; "
        f"charset={charset}\r\nContent-Length: {len(body) + missing}\r\nContent-Encoding: {coding}\r\n\r\n"
    )
    with detect_hangs():
        return feed(target, head.encode() + body)


def test_a_disconnect_during_login_is_not_a_broker_failure() -> None:
    assert _login(b"user=ann&pass", missing=10) is None


def test_a_login_that_is_not_text_is_refused() -> None:
    assert _login(b"user=\xff") is None
    assert _login(b"user=ann", "no-such") is None


def test_a_login_that_cannot_be_unpacked_is_refused() -> None:
    assert _login(b"user=ann", coding="deflate") is None


def test_a_login_cannot_choose_a_slow_charset(monkeypatch: pytest.MonkeyPatch) -> None:
    """Punycode takes quadratic time to decode, and would block the event loop."""
    decoder = Mock(return_value="")
    monkeypatch.setattr("encodings.punycode.punycode_decode", decoder)
    assert _login(b"a" * 60_000, "punycode") is None
    decoder.assert_not_called()


def test_a_cookie_that_is_not_text_is_ignored() -> None:
    [target] = [target for target in TARGETS if target.name == "http"]
    for cookie in (b"password:ann:9:\xff", b"password:ann:9\xff:00"):
        request = b"GET /v1/topics HTTP/1.1\r\nHost: localhost\r\nCookie: flyq_login=" + cookie + b"\r\n\r\n"
        with detect_hangs():
            assert feed(target, request) is None


@pytest.mark.parametrize("simple_value", [b"\xf1", b"\xf7"])
def test_forwarding_a_cbor_simple_value_is_refused(simple_value: bytes) -> None:
    message = decode_message(ErrorResponse, encode_message(ErrorResponse(1, "", {"a": 0}))[:-1] + simple_value)
    with pytest.raises(InvalidRequest, match="cannot contain"):
        encode_message(message)
