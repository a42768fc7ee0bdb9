"""A topic's description comes from the store, which others can write."""

import hashlib

import pytest

from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.remote_description import decode_description


@pytest.mark.parametrize("body", [b"", b"{}", b'{"unknown":' + b"[" * 100_000], ids=["empty", "incomplete", "nested"])
def test_an_invalid_description_with_a_correct_checksum_is_named(body):
    data = f"flyq-topic 1 {hashlib.sha256(body).hexdigest()}\n".encode() + body
    with pytest.raises(CorruptState, match="prefix/topic-a is invalid"):
        decode_description(data, "prefix/topic-a")


@pytest.mark.parametrize("data", [b"no header", b"flyq-topic 1 " + b"0" * 64 + b"\n{}"], ids=["header", "checksum"])
def test_a_damaged_description_is_named(data):
    with pytest.raises(CorruptState, match="prefix/topic-a is damaged"):
        decode_description(data, "prefix/topic-a")


def test_a_later_format_asks_for_an_upgrade():
    data = f"flyq-topic 2 {hashlib.sha256(b'{}').hexdigest()}\n{{}}".encode()
    with pytest.raises(UnsupportedVersion, match="has format 2; upgrade"):
        decode_description(data, "prefix/topic-a")
