"""The shortcut for the headers of held records agrees with the full validation."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.client.producer.attempt import _plain_headers_size
from flyq.client.producer.columns import encode_headers
from flyq.model.limits import MAX_HEADERS_PER_RECORD


@pytest.mark.parametrize("count", [1, 2, MAX_HEADERS_PER_RECORD])
def test_plain_headers_have_their_encoded_size(count: int) -> None:
    headers = tuple((f"name-{number}", b"v" * (number % 30)) for number in range(count))
    assert _plain_headers_size(headers) == encode_headers(headers)[1]


@pytest.mark.parametrize(
    "header", [["a", b"v"], ("a", bytearray(b"v")), ("a", None), (b"a", b"v"), ("é", b"v"), ("a",), "ab"], ids=ascii
)
def test_other_headers_are_left_to_the_full_validation(header: Any) -> None:
    assert _plain_headers_size((("a", b"v"), header)) == -1


def test_too_many_headers_are_left_to_the_full_validation() -> None:
    assert _plain_headers_size((("a", b"v"),) * (MAX_HEADERS_PER_RECORD + 1)) == -1
