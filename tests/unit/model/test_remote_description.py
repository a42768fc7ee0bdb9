"""A topic's description comes from the store, which others can write."""

import hashlib

import pytest

from flyq.model.errors import CorruptState
from flyq.model.remote_description import decode_description


@pytest.mark.parametrize("body", [b"", b"{}", b'{"unknown":' + b"[" * 100_000], ids=["empty", "incomplete", "nested"])
def test_an_invalid_description_with_a_correct_checksum_is_named(body):
    data = f"flyq-topic 1 {hashlib.sha256(body).hexdigest()}\n".encode() + body
    with pytest.raises(CorruptState, match="prefix/topic-a is invalid"):
        decode_description(data, "prefix/topic-a")
