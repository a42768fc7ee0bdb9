"""The channel binding `tls-server-end-point` (RFC 5929): a hash of the certificate that the server has shown.

Who stands between client and server with a certificate of his own cannot pass a login on: both ends hash what they know
of the connection. The hash is the one that the certificate was signed with, and SHA-256 where that says none or an old
one. Python tells nothing else of a connection of TLS 1.3 that both ends know.
"""

from __future__ import annotations

import hashlib

from flyq.security.authn.scram import ChannelBinding

NAME = "tls-server-end-point"

_HASHES = {
    bytes.fromhex("2a864886f70d01010c"): "sha384",  # RSA
    bytes.fromhex("2a864886f70d01010d"): "sha512",
    bytes.fromhex("2a8648ce3d040303"): "sha384",  # ECDSA
    bytes.fromhex("2a8648ce3d040304"): "sha512",
}


def endpoint_binding(certificate: bytes) -> ChannelBinding:
    """Of a certificate in DER."""
    return ChannelBinding(NAME, hashlib.new(_HASHES.get(_signed_with(certificate), "sha256"), certificate).digest())


def _signed_with(certificate: bytes) -> bytes:
    """The identifier of the signature's algorithm: it begins the second part of the certificate. Empty for what is no
    certificate."""
    whole, _ = _item(certificate, 0)
    _, signed = _item(certificate, whole)
    algorithm, _ = _item(certificate, signed)
    start, end = _item(certificate, algorithm)
    return certificate[start:end]


def _item(data: bytes, at: int) -> tuple[int, int]:
    """Where the content of the DER item at `at` begins and ends."""
    size = data[at + 1] if at + 1 < len(data) else 0
    start = at + 2
    if size > 127:
        count = size - 128
        size = int.from_bytes(data[start : start + count], "big")
        start += count
    return start, min(start + size, len(data))
