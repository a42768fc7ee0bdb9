"""SCRAM (RFC 5802, RFC 7677) with SASLprep (RFC 4013). No I/O, clock or randomness.

Use each `ScramClient` or `ScramServer` for one login, call its methods in order, and pass a fresh random nonce. The
password never leaves the client. A login as an unknown user gets the same response, and takes as long, as one with a
wrong password: the server derives a stable fake salt from a cluster secret. Downgrades of channel binding are detected.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import stringprep as tables
import unicodedata
from collections.abc import Callable, Sequence
from typing import NamedTuple

from flyq.model.errors import AuthenticationFailed, UsageError
from flyq.model.security import MAX_SCRAM_ITERATIONS, MIN_SCRAM_ITERATIONS, SCRAM_ITERATIONS, ScramCredential, ScramHash

MAX_MESSAGE = 4_096
"""The size limit of a SCRAM message, in bytes. FlyQ's own messages have about 200."""
SASLPREP_WARNING = (
    "the password contains characters that SASLprep normalizes; most Kafka clients cannot use it with SCRAM"
)
SALT_BYTES = 16
_MIN_NONCE_LENGTH = 16
_NONCE = re.compile(r"[!-+\--~]+\Z")
"""Printable ASCII except the comma."""
LOGIN_FAILURE_MESSAGES = {
    ScramHash.SHA_256: "the user name or the password is wrong",
    ScramHash.SHA_512: "the user name or the password is wrong, or the user has no SCRAM-SHA-512 credential; "
    "in that case, use SCRAM-SHA-256 or set the password again",
}

_FORBIDDEN = (
    tables.in_table_c12,
    tables.in_table_c21_c22,
    tables.in_table_c3,
    tables.in_table_c4,
    tables.in_table_c5,
    tables.in_table_c6,
    tables.in_table_c7,
    tables.in_table_c8,
    tables.in_table_c9,
    tables.in_table_a1,
)


class ChannelBinding(NamedTuple):
    """Data that identifies a TLS connection to both of its ends.

    `name` is the registered binding type, such as `tls-exporter` (RFC 9266) or `tls-server-end-point` (RFC 5929).
    """

    name: str
    data: bytes


def make_credential(
    password: str, salt: bytes, iterations: int = SCRAM_ITERATIONS, algorithm: ScramHash = ScramHash.SHA_256
) -> ScramCredential:
    """Derive the stored credential from a password and 16 random bytes of salt. Takes milliseconds of CPU.

    Raises `UsageError` for a password that SASLprep forbids.
    """
    return salted_credential(_salted(password, salt, iterations, algorithm), salt, iterations, algorithm)


def salted_credential(salted: bytes, salt: bytes, iterations: int, algorithm: ScramHash) -> ScramCredential:
    """Derive the stored credential from RFC 5802's SaltedPassword."""
    stored = hashlib.new(algorithm, _mac(salted, b"Client Key", algorithm)).digest()
    return ScramCredential(salt, iterations, stored, _mac(salted, b"Server Key", algorithm))


def verify_password(
    credentials: Sequence[ScramCredential], secret: bytes, user: str, password: str
) -> ScramCredential | None:
    """Return the credential that a plaintext password matches, or None. Takes milliseconds of CPU.

    The credentials must have one salt. An unknown user (no credentials) costs the same, so timing does not reveal which
    users exist.
    """
    first = credentials[0] if credentials else _fake_credential(secret, user)
    try:
        computed_key = make_credential(password, first.salt, first.iterations).stored_key
    except UsageError:
        return None  # SASLprep forbids this password, so no user can have it
    return next((stored for stored in credentials if hmac.compare_digest(computed_key, stored.stored_key)), None)


class ScramClient:
    """The client side of a login. Raises `AuthenticationFailed` on an invalid server message or signature."""

    def __init__(
        self,
        user: str,
        password: str,
        nonce: str,
        binding: ChannelBinding | None = None,
        *,
        algorithm: ScramHash = ScramHash.SHA_256,
        normalize: bool = True,
    ) -> None:
        """With a `binding`, log in with SCRAM-SHA-256-PLUS. `normalize` applies SASLprep, which Kafka does not."""
        self._algorithm, self._normalize = algorithm, normalize
        self._password = password
        self._nonce = _checked_nonce(nonce)
        self._binding = binding
        self._header = f"p={binding.name},," if binding else "n,,"
        self._client_first_bare = f"n={user.replace('=', '=3D').replace(',', '=2C')},r={nonce}"
        self._server_signature = b""
        self.fingerprint = b""
        """After `final`, a value with which the server can recognize a repeated wrong password."""

    def first(self) -> bytes:
        return (self._header + self._client_first_bare).encode()

    def final(self, server_first: bytes) -> bytes:
        """Return the client-final message, which contains the proof. Takes milliseconds of CPU."""
        text = _text(server_first)
        nonce, salt_text, count = _fields(text, "r", "s", "i")
        salt = _decoded(salt_text)
        if not nonce.startswith(self._nonce) or len(nonce) == len(self._nonce):
            raise AuthenticationFailed("the server's nonce does not extend the client's nonce")
        iterations = int(count) if re.fullmatch(r"[1-9][0-9]{0,8}", count) else 0
        if not MIN_SCRAM_ITERATIONS <= iterations <= MAX_SCRAM_ITERATIONS or not salt:
            raise AuthenticationFailed(
                f"the server requested {count[:20]} iterations, expected {MIN_SCRAM_ITERATIONS} to "
                f"{MAX_SCRAM_ITERATIONS}"
            )
        algorithm, password = self._algorithm, saslprep(self._password) if self._normalize else self._password
        salted = hashlib.pbkdf2_hmac(algorithm, password.encode(), salt, iterations)
        encoded_binding = _encoded(self._header.encode() + (self._binding.data if self._binding else b""))
        without_proof = f"c={encoded_binding},r={nonce}"
        auth_message = f"{self._client_first_bare},{text},{without_proof}".encode()
        key = _mac(salted, b"Client Key", algorithm)
        stored_key = hashlib.new(algorithm, key).digest()
        proof, self.fingerprint = _xor(key, _mac(stored_key, auth_message, algorithm)), _fingerprint(stored_key)
        self._server_signature = _mac(_mac(salted, b"Server Key", algorithm), auth_message, algorithm)
        return f"{without_proof},p={_encoded(proof)}".encode()

    def check(self, server_final: bytes) -> None:
        """Verify the server's signature, which proves that the server has the user's credential."""
        (signature,) = _fields(_text(server_final), "v")
        if not self._server_signature or not hmac.compare_digest(_decoded(signature), self._server_signature):
            raise AuthenticationFailed("the server's SCRAM signature is invalid; it may be an impostor")


class ScramServer:
    """The server side of a login. Any `AuthenticationFailed` ends the login.

    An unknown user and a wrong password get the same error message.

    Args:
        credentials: Returns a user's valid credentials, which have one salt: two during a rotation, else one or none.
        secret: The cluster secret, from which the salts of unknown users are derived.
        binding: The TLS channel binding. Without one, SCRAM-SHA-256-PLUS is not offered.
    """

    def __init__(
        self,
        credentials: Callable[[str], Sequence[ScramCredential]],
        secret: bytes,
        nonce: str,
        binding: ChannelBinding | None = None,
        algorithm: ScramHash = ScramHash.SHA_256,
    ) -> None:
        self._credentials = credentials
        self._secret = secret
        self._algorithm = algorithm
        self._nonce = _checked_nonce(nonce)
        self._binding = binding
        self._header = b""
        self._client_nonce = ""
        self._uses_binding = False
        self._auth_message = ""
        self._candidates: Sequence[ScramCredential] = ()
        self._user_exists = False
        self.user = ""
        """The user name: claimed after `first`, and authenticated only once `final` has returned."""
        self.matched_credential: ScramCredential | None = None
        """The credential that the client's proof matched, after `final`."""
        self.fingerprint = b""
        """Identifies the password that `final` tested, if that is known."""

    def first(self, client_first: bytes) -> bytes:
        """Parse the client-first message and return the server-first message, with the salt and iteration count."""
        if self.user:
            raise AuthenticationFailed("duplicate SCRAM client-first message")
        found = re.fullmatch(r"((?:n|y|p=([A-Za-z0-9.-]+)),,)(n=([^,]+),r=([!-+\--~]+))", _text(client_first))
        if found is None:
            raise AuthenticationFailed("invalid SCRAM client-first message")
        header, binding, client_first_bare, user, nonce = found.groups()
        self._check_binding(header, binding)
        if len(nonce) < _MIN_NONCE_LENGTH:
            raise AuthenticationFailed(
                f"the client's nonce has {len(nonce)} characters; at least {_MIN_NONCE_LENGTH} are required"
            )
        self._header, self._uses_binding = header.encode(), binding is not None
        self.user = unescape_name(user)
        self._client_nonce, self._nonce = nonce, nonce + self._nonce
        stored, fake = self._credentials(self.user), _fake_credential(self._secret, self.user, self._algorithm)
        self._user_exists = bool(stored)
        self._candidates = (*stored, fake, fake)[:2]  # always two, so that every login takes the same work
        server_first = f"r={self._nonce},s={_encoded(self._candidates[0].salt)},i={self._candidates[0].iterations}"
        self._auth_message = f"{client_first_bare},{server_first}"
        return server_first.encode()

    def _check_binding(self, header: str, binding: str | None) -> None:
        if binding is None:
            if self._binding is not None and header.startswith("y"):
                raise AuthenticationFailed("channel binding downgrade detected: this server supports it")
        elif self._binding is None or binding != self._binding.name:
            offered = self._binding.name if self._binding else "none"
            raise AuthenticationFailed(f"channel binding {binding[:50]} is not supported; available: {offered}")

    def final(self, client_final: bytes, *, allow_doubled_nonce: bool = False, fingerprint: bytes = b"") -> bytes:
        """Verify the client's proof and return the server-final message. `user` is then authenticated.

        With `allow_doubled_nonce`, the nonce's client part may occur twice, as librdkafka before 2.6.1 sends it.
        With the client's `fingerprint`, any other password fails, so that guesses cannot pass for repetitions.
        """
        candidates, self._candidates = self._candidates, ()
        if not candidates:
            raise AuthenticationFailed("no login is in progress")
        text = _text(client_final)
        encoded_binding, nonce, proof_text = _fields(text, "c", "r", "p")
        data = self._binding.data if self._binding and self._uses_binding else b""
        if not hmac.compare_digest(_decoded(encoded_binding), self._header + data):
            raise AuthenticationFailed("channel binding mismatch: the TLS connection may be intercepted")
        if nonce != self._nonce and not (allow_doubled_nonce and nonce == self._client_nonce + self._nonce):
            raise AuthenticationFailed("the nonce does not match this login")
        auth_message = f"{self._auth_message},{text.rpartition(',p=')[0]}".encode()
        proof = _decoded(proof_text)
        if fingerprint:
            self.fingerprint = fingerprint
            candidates = [c for c in candidates if hmac.compare_digest(_fingerprint(c.stored_key), fingerprint)]
        matched = [candidate for candidate in candidates if self._proves(candidate, auth_message, proof)]
        if not matched or not self._user_exists:
            raise AuthenticationFailed(LOGIN_FAILURE_MESSAGES[self._algorithm])
        self.matched_credential, self.fingerprint = matched[0], _fingerprint(matched[0].stored_key)
        return f"v={_encoded(_mac(matched[0].server_key, auth_message, self._algorithm))}".encode()

    def _proves(self, credential: ScramCredential, auth_message: bytes, proof: bytes) -> bool:
        signature = _mac(credential.stored_key, auth_message, self._algorithm)
        key = _xor(proof, signature) if len(proof) == len(signature) else b""
        return hmac.compare_digest(hashlib.new(self._algorithm, key).digest(), credential.stored_key)


def _fingerprint(stored_key: bytes) -> bytes:
    return _mac(stored_key, b"FlyQ password fingerprint")[:16]


def _fake_credential(secret: bytes, user: str, algorithm: ScramHash = ScramHash.SHA_256) -> ScramCredential:
    """Derive a stable fake credential for an unknown user."""
    salt, key = _mac(secret, b"salt " + user.encode(), algorithm), _mac(secret, b"key " + user.encode(), algorithm)
    return ScramCredential(salt[:SALT_BYTES], SCRAM_ITERATIONS, key, key)


def _salted(password: str, salt: bytes, iterations: int, algorithm: ScramHash = ScramHash.SHA_256) -> bytes:
    return hashlib.pbkdf2_hmac(algorithm, saslprep(password).encode(), salt, iterations)


def _mac(key: bytes, data: bytes, algorithm: ScramHash = ScramHash.SHA_256) -> bytes:
    return hmac.digest(key, data, algorithm)


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))


def _encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _decoded(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise AuthenticationFailed("invalid base64 in a SCRAM message") from None


def _text(message: bytes) -> str:
    if len(message) > MAX_MESSAGE:
        raise AuthenticationFailed(f"a SCRAM message can have at most {MAX_MESSAGE} bytes, not {len(message)}")
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise AuthenticationFailed("a SCRAM message must be UTF-8") from None


def _fields(text: str, *names: str) -> tuple[str, ...]:
    """Parse exactly these fields, in order. Reject extensions: FlyQ sends none, and ignoring one may be unsafe."""
    found = re.fullmatch(",".join(f"{name}=([^,]*)" for name in names), text)
    if found is None:
        raise AuthenticationFailed("expected a SCRAM message with the fields " + ", ".join(names))
    return found.groups()


def unescape_name(name: str) -> str:
    """Decode a name in a SASL message, where `,` and `=` are escaped. Raises `AuthenticationFailed`."""
    if re.search(r"=(?!2C|3D)", name):
        raise AuthenticationFailed("an equals sign in a user name must be written =3D")
    return name.replace("=2C", ",").replace("=3D", "=")


def _checked_nonce(nonce: str) -> str:
    if len(nonce) < _MIN_NONCE_LENGTH or not _NONCE.match(nonce):
        raise ValueError(f"a nonce must have at least {_MIN_NONCE_LENGTH} printable ASCII characters and no comma")
    return nonce


def saslprep(text: str) -> str:
    """Normalize a password with SASLprep.

    Raises `UsageError` if the result is empty or RFC 4013 forbids it. The message never quotes the password.
    """
    mapped = "".join(" " if tables.in_table_c12(c) else c for c in text if not tables.in_table_b1(c))
    prepared = unicodedata.ucd_3_2_0.normalize("NFKC", mapped)
    if not prepared:
        raise UsageError("the password must not be empty")
    if any(forbids(c) for c in prepared for forbids in _FORBIDDEN):
        raise UsageError("the password contains a control character or one not defined in Unicode 3.2")
    if any(tables.in_table_d1(c) for c in prepared) and (
        any(tables.in_table_d2(c) for c in prepared)
        or not (tables.in_table_d1(prepared[0]) and tables.in_table_d1(prepared[-1]))
    ):
        raise UsageError("the password mixes right-to-left and left-to-right text")
    return prepared
