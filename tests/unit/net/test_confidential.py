"""Which connections may carry a secret."""

from __future__ import annotations

import asyncio

import pytest

from flyq.net.confidential import is_confidential


@pytest.mark.parametrize(
    ("information", "expected"),
    [
        ({"peername": ("127.0.0.1", 5)}, True),
        ({"peername": ("::1", 5, 0, 0)}, True),
        ({"peername": ("192.0.2.1", 5), "sslcontext": object()}, True),
        ({"peername": ("192.0.2.1", 5)}, False),
        ({"peername": ("fe80::1%eth0", 5, 0, 2)}, False),
        ({}, False),
    ],
)
def test_only_tls_and_loopback_are_confidential(information: dict[str, object], expected: bool) -> None:
    assert is_confidential(asyncio.BaseTransport(information)) is expected
