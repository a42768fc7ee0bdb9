"""Read JWTs and key sets, and verify signatures with PyJWT. No I/O.

Only PyJWT's parser, keys and algorithms are used. Its `decode` reads the system's clock, and its key sets neither
exclude encryption keys nor support keys without `alg`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jwt
import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from jwt.utils import base64url_decode, base64url_encode

from flyq.model.errors import AuthenticationFailed
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH, shown

MIN_RSA_BITS, MAX_RSA_BITS = 2048, 8192
MAX_RSA_EXPONENT_BITS = 64
MAX_TRIED_KEYS = 16
"""With the limits on RSA keys, this bounds the CPU time that an unauthenticated client can use per login."""

_ALGORITHMS_BY_KEY_TYPE = {
    ("RSA", None): ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    ("EC", "P-256"): ("ES256",),
    ("EC", "P-384"): ("ES384",),
    ("EC", "P-521"): ("ES512",),
    ("OKP", "Ed25519"): ("EdDSA",),
    ("OKP", "Ed448"): ("EdDSA",),
}
_ALGORITHMS = {name: jwt.get_algorithm_by_name(name) for names in _ALGORITHMS_BY_KEY_TYPE.values() for name in names}
_COORDINATE_BYTES = {"ES256": 32, "ES384": 48, "ES512": 66}
_NOTIFICATION_TYPES = ("logout+jwt", "secevent+jwt")
"""Providers sign these messages with the keys and claims of their tokens (RFC 8725, 3.11)."""
_JSON_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)


class SignedToken(NamedTuple):
    """A well-formed token. Nothing in it is verified."""

    algorithm: str
    key_id: str | None
    claims: Mapping[str, Any]
    signed: bytes
    signature: bytes


class Key(NamedTuple):
    """A public key, and the algorithms that it may be used with."""

    id: str | None
    algorithms: tuple[str, ...]
    public: Any


class KeySet(NamedTuple):
    """A provider's usable keys, and the reason for each other key id."""

    keys: tuple[Key, ...] = ()
    unusable: Mapping[str | None, str] = {}


class _Jwk(msgspec.Struct):
    kty: str
    kid: str | None = None
    crv: str | None = None
    alg: str | None = None
    use: str | None = None
    key_ops: list[str] | None = None


class _JwkSet(msgspec.Struct):
    keys: list[Any]


def parse_token(text: str) -> SignedToken:
    """Split a token, and check its header. Keys and URLs in the header are ignored. Raises `AuthenticationFailed`."""
    if len(text) > MAX_TOKEN_LENGTH:
        raise AuthenticationFailed(f"the token has {len(text)} characters, and the limit is {MAX_TOKEN_LENGTH}")
    if text.count(".") != 2 or not text.isascii():
        raise AuthenticationFailed("the token is not a signed JWT; opaque and encrypted tokens are not supported")
    try:
        parts = jwt.api_jws.decode_complete(text, options={"verify_signature": False})
    except (jwt.PyJWTError, RecursionError) as error:
        raise AuthenticationFailed(f"the token is not a valid JWT: {shown(str(error))}") from None
    try:
        claims = msgspec.json.decode(parts["payload"], type=dict[str, Any])
    except _JSON_ERRORS:
        raise AuthenticationFailed("the token is not a valid JWT: its claims are not a JSON object") from None
    header = parts["header"]
    _check_header(header)
    return SignedToken(header["alg"], header.get("kid"), claims, text.rpartition(".")[0].encode(), parts["signature"])


def _check_header(header: Mapping[str, Any]) -> None:
    algorithm, kind = header.get("alg"), header.get("typ")
    if not isinstance(algorithm, str):
        raise AuthenticationFailed("the token names no signature algorithm (alg)")
    if algorithm not in _ALGORITHMS:
        raise AuthenticationFailed(
            f"the token's algorithm is '{shown(algorithm)}', not one of {', '.join(_ALGORITHMS)}"
        )
    if not isinstance(header.get("kid", ""), str):
        raise AuthenticationFailed("the token's key id (kid) is not a string")
    if "crit" in header:
        raise AuthenticationFailed("the token has a critical extension (crit), and none is supported")
    if isinstance(kind, str) and kind.lower().removeprefix("application/") in _NOTIFICATION_TYPES:
        raise AuthenticationFailed(f"the token's type is '{kind}', which is not for logging in")


def is_signed_by(token: SignedToken, key_set: KeySet) -> bool:
    """Return whether a key of the set has signed the token. False means that its key is not in the set.

    Raises `AuthenticationFailed` if the token names a key of the set, but that key has not signed it.
    """
    named = [key for key in key_set.keys if key.id is not None and key.id == token.key_id]
    candidates = named or [key for key in key_set.keys if key.id is None or token.key_id is None]
    fitting = [key for key in candidates if token.algorithm in key.algorithms]
    if len(fitting) > MAX_TRIED_KEYS:
        raise AuthenticationFailed(f"the token needs a key id (kid) that selects at most {MAX_TRIED_KEYS} keys")
    if any(_ALGORITHMS[token.algorithm].verify(token.signed, key.public, token.signature) for key in fitting):
        return True
    if not named:
        return False
    if not fitting:
        raise AuthenticationFailed(f"the token's key is not for its algorithm, {token.algorithm}")
    raise AuthenticationFailed("the token's signature is invalid")


def missing_key_reason(token: SignedToken, key_set: KeySet) -> str:
    """Return why a token is refused whose key is not in a provider's current set."""
    if token.key_id is None:
        return "the token's signature matches none of its issuer's keys"
    if token.key_id in key_set.unusable:
        return f"the token's key '{shown(token.key_id)}' cannot be used: {key_set.unusable[token.key_id]}"
    return f"the token's issuer does not publish its key, '{shown(token.key_id)}'"


def parse_key_set(content: bytes) -> KeySet:
    """Read a JWK set. Raises `ValueError` unless it has a usable key."""
    try:
        entries = msgspec.json.decode(content, type=_JwkSet).keys
    except _JSON_ERRORS:
        raise ValueError("the response is not a JWK set") from None
    keys, unusable = [], {}
    for entry in entries:
        try:
            keys.append(_parse_key(entry))
        except ValueError as error:
            key_id = entry.get("kid") if isinstance(entry, dict) else None
            unusable[key_id if isinstance(key_id, str) else None] = str(error)
    if not keys:
        reasons = shown("; ".join(dict.fromkeys(unusable.values())))
        raise ValueError(f"the response has no usable key: {reasons}" if reasons else "the response has no keys")
    return KeySet(tuple(keys), unusable)


def _parse_key(entry: Any) -> Key:
    """Raises `ValueError` with the reason why the key must not verify tokens."""
    try:
        jwk = msgspec.convert(entry, _Jwk)
    except msgspec.ValidationError:
        raise ValueError("the key is malformed") from None
    if jwk.use not in (None, "sig") or (jwk.key_ops and "verify" not in jwk.key_ops):
        raise ValueError("the key is not for signatures")
    if "d" in entry:
        raise ValueError("the private key is published")
    supported = _ALGORITHMS_BY_KEY_TYPE.get((jwk.kty, None if jwk.kty == "RSA" else jwk.crv), ())
    algorithms = tuple(name for name in supported if jwk.alg in (None, name))
    if not algorithms:
        raise ValueError("the key's type or algorithm is not supported")
    entry = entry | {name: _url_safe(entry[name]) for name in ("n", "e", "x", "y") if isinstance(entry.get(name), str)}
    try:
        if size := _COORDINATE_BYTES.get(algorithms[0]):
            entry = entry | {name: _resized(entry.get(name), size) for name in ("x", "y")}
        public = jwt.PyJWK(entry, algorithms[0]).key
    except (jwt.PyJWTError, UnsupportedAlgorithm, TypeError, ValueError):
        raise ValueError("the key is malformed") from None
    if jwk.kty == "RSA":
        if not MIN_RSA_BITS <= public.key_size <= MAX_RSA_BITS:
            raise ValueError(f"the RSA key has {public.key_size} bits, not {MIN_RSA_BITS} to {MAX_RSA_BITS}")
        if public.public_numbers().e.bit_length() > MAX_RSA_EXPONENT_BITS:
            raise ValueError("the RSA key's exponent is too large")
    return Key(jwk.kid, algorithms, public)


def _url_safe(number: str) -> str:
    """Some providers use standard base64. Python 3.15 warns that it will discard those two characters."""
    return number.replace("+", "-").replace("/", "_")


def _resized(coordinate: str, size: int) -> str:
    """Some providers drop a coordinate's leading zeros, or add one. PyJWT would refuse such a key."""
    return base64url_encode(base64url_decode(coordinate).lstrip(b"\0").rjust(size, b"\0")).decode()
