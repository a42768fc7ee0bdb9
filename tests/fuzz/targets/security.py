"""Logins, tokens, verifiers, rules for certificates, and the audit log."""

from __future__ import annotations

import msgspec

from flyq.broker import password_reset
from flyq.model.security import ScramHash
from flyq.security.audit.log import Chain, Event, read_line, verify
from flyq.security.authn.principal_rules import certificate_user, parse_rule
from flyq.security.authn.scram import ScramClient, ScramServer, make_credential
from flyq.security.authn.verifier import read_sha512_verifier, read_verifier, write_verifier
from flyq.security.tls.identity import Identity, parse_identity
from flyq.security.validation.validators import built_in
from tests.fuzz.target import JSON, Target, text

_NONCE = "a-nonce-that-is-long-enough"
_CREDENTIAL = make_credential("secret", bytes(16), 4096)
_SHA_512 = make_credential("secret", bytes(16), 4096, ScramHash.SHA_512)


def _same_proof(data: bytes, proof: bytes) -> bool:
    """Compare 32-byte Base64 proofs, ignoring the last character, which has two unused bits."""
    return data[:-2] == proof[:-2]


def _scram(data: bytes) -> None:
    """The input is a client's first message, or its final message after a valid first one."""
    server = ScramServer(lambda user: [_CREDENTIAL] if user == "ann" else [], b"s", _NONCE)
    if not data.startswith(b"c"):
        server.first(data)
        assert server.user
        return
    server.first(_CLIENT_MESSAGES[0])
    assert server.final(data) and _same_proof(data, _CLIENT_MESSAGES[1]), "logged in without a valid proof"


def _login() -> tuple[list[bytes], list[bytes]]:
    """Return the client's and the server's messages of a successful login."""
    server = ScramServer(lambda user: [_CREDENTIAL] if user == "ann" else [], b"s", _NONCE)
    client = ScramClient("ann", "secret", _NONCE)
    first = client.first()
    challenge = server.first(first)
    final = client.final(challenge)
    return [first, final], [challenge, server.final(final)]


_CLIENT_MESSAGES, _SERVER_MESSAGES = _login()


def _scram_response(data: bytes) -> None:
    """The input is a server's first or final message."""
    client = ScramClient("ann", "secret", _NONCE)
    if not data.startswith(b"v"):
        client.final(data)
        return
    client.final(_SERVER_MESSAGES[0])
    client.check(data)
    assert _same_proof(data, _SERVER_MESSAGES[1]), "accepted a server without a valid proof"


def _verifier(line: str) -> None:
    user, credential = read_verifier(line)
    sha512 = read_sha512_verifier(line)
    written = write_verifier(user, credential, sha512)
    assert (read_verifier(written), read_sha512_verifier(written)) == ((user, credential), sha512)


_CERTIFICATE = {
    "subject": ((("commonName", "shop"),), (("organizationName", "o"),)),
    "subjectAltName": (("DNS", "shop.example.com"), ("URI", "flyq://c/node/1")),
}


def _rule(line: str) -> None:
    certificate_user(_CERTIFICATE, [parse_rule(line)])


def _identity(uri: str) -> None:
    found = parse_identity(uri)
    assert found is None or str(found) == uri


def _audit_lines() -> bytes:
    chain = Chain()
    return b"".join(chain.line(Event(name, "User:ann", "1.2.3.4:5", "topic", "ok"), 5) for name in ("login", "changed"))


def _audit(data: bytes) -> None:
    verdict = verify([("a", data), ("b", data)])
    assert verdict.first <= verdict.last or verdict.faults


def _password_reset(body: bytes) -> None:
    request = password_reset.decode_request(password_reset._sign(body, b"key") + b"\n" + body, b"key", 0)
    assert abs(request.time_ms) <= password_reset.REQUEST_LIFETIME_MS


TARGETS = (
    Target("password-reset", _password_reset, [b'{"verifier":"v","operator":"root","time_ms":5}'], tree=JSON),
    Target("scram", _scram, _CLIENT_MESSAGES),
    Target("scram-response", _scram_response, _SERVER_MESSAGES),
    Target(
        "verifier", text(_verifier), [write_verifier("ann", _CREDENTIAL, extra).encode() for extra in (None, _SHA_512)]
    ),
    Target(
        "certificate-rule", text(_rule), [b"CN=*", b"DNS=*.example.com", b"URI=flyq://c/node/1 -> node", b"O=o->ann"]
    ),
    Target("identity", text(_identity), [str(Identity("c-1", 7)).encode()], ()),
    Target("audit", _audit, [_audit_lines()], ()),
    Target("audit-line", read_line, _audit_lines().splitlines(), (msgspec.MsgspecError,), tree=JSON),
    Target("validator", text(built_in), [b"key-required", b"header-required:trace-id", b"record-size:5KiB"]),
)
