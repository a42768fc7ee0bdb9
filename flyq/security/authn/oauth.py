"""The identity providers that a broker trusts, and the claims that their tokens must have. No I/O.

`signatures.py` reads and verifies a token's signature. It is separate because PyJWT is slow to import.
"""

from __future__ import annotations

import datetime
import ipaddress
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

from flyq.model.errors import AuthenticationFailed, ConfigError
from flyq.security.authn.claims import claims_of_rule, rule_values, texts, unverified_addresses
from flyq.security.authn.principal_rules import Match, PrincipalRule, first_match

MAX_TOKEN_LENGTH = 16 * 1024
MAX_SHOWN_LENGTH = 200
"""The most characters of a claim that a message or the audit log repeats."""
_MAX_SHOWN_CLAIMS = 3
_LAST_SECOND = 253_402_300_799
"""The end of the year 9999. A time that was mistakenly given in milliseconds is later."""
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


class Provider(NamedTuple):
    """The settings of the section `[oauth.NAME]`. Empty text means that a setting is absent."""

    name: str
    issuer: str
    audience: tuple[str, ...]
    rules: tuple[PrincipalRule, ...]
    clock_skew_ms: int
    refresh_ms: int
    jwks_url: str = ""
    authority: str = ""
    token_file: str = ""
    audience_claim: tuple[str, ...] = ("aud",)
    allow_unverified_email: bool = False


class VerifiedToken(NamedTuple):
    """What a valid token proves.

    Attributes:
        user: The user that the rules name. It may not exist.
        is_name_from_token: Whether a claim supplied the name or a part of it. Such a user must not be a superuser,
            or an administrator of users or ACLs.
        subject: The claim `sub`, shortened and printable.
        ends_ms: The claim `exp` plus the allowed clock skew.
        issued_ms: The claim `iat`, if it is a time. It is by the provider's clock, and may be in the future.
        clock_skew_ms: How far the provider's clock may be ahead.
    """

    user: str
    is_name_from_token: bool
    issuer: str
    subject: str
    ends_ms: int
    issued_ms: int | None = None
    clock_skew_ms: int = 0


class TokenVerifier(Protocol):
    """Verifies tokens against the current keys of their providers."""

    async def verify(self, text: str) -> VerifiedToken:
        """Verify a token. This waits only if the token's key is unknown.

        Raises:
            AuthenticationFailed: The token is invalid. If its signature is valid, the error's details have its `issuer`
                and `subject`.
            BrokerBusy: The token's key is unknown, and the provider's keys cannot be fetched now.
        """


def select_provider(claims: Mapping[str, Any], providers: Sequence[Provider]) -> Provider:
    """Return the provider that a token claims to be from. Raises `AuthenticationFailed`."""
    issuer = claims.get("iss")
    if not isinstance(issuer, str):
        raise AuthenticationFailed("the token names no issuer (iss)")
    for provider in providers:
        if provider.issuer == issuer:
            return provider
    raise AuthenticationFailed(f"no [oauth] section of the broker has exactly the token's issuer, '{shown(issuer)}'")


def check_claims(claims: Mapping[str, Any], provider: Provider, now_ms: int) -> VerifiedToken:
    """Check the claims of a token that `provider` has signed, and find its user. Raises `AuthenticationFailed`."""
    subject = shown(", ".join(texts(claims.get("sub"))))
    try:
        ends_ms = _check_times(claims, provider.clock_skew_ms, now_ms)
        _check_audience(claims, provider)
        match = _find_user(claims, provider)
    except AuthenticationFailed as error:
        error.details.update(issuer=provider.issuer, subject=subject)
        raise
    return VerifiedToken(
        user=match.user,
        is_name_from_token=match.rule.copies_name,
        issuer=provider.issuer,
        subject=subject,
        ends_ms=ends_ms,
        issued_ms=_time_ms(claims.get("iat")),
        clock_skew_ms=provider.clock_skew_ms,
    )


def check_key_url(url: str) -> None:
    """Raise `ConfigError` unless keys from this URL cannot be altered on their way to the broker."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not url.isprintable() or " " in url:
        raise ConfigError("must be a URL such as https://sso.example.com/realms/main")
    if parts.username is not None:
        raise ConfigError("must not contain a user name or password")
    if parts.scheme == "http" and not is_loopback_url(url):
        raise ConfigError("must start with https://, unless its host is a loopback address")


def is_loopback_url(url: str) -> bool:
    """Return whether a URL names this machine. The only host name that qualifies is `localhost`."""
    host = urlsplit(url).hostname or ""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def shown(text: str) -> str:
    """Return text from a token or a provider in a form that messages may repeat: short and printable."""
    printable = "".join(character if character.isprintable() else "?" for character in text[:MAX_SHOWN_LENGTH])
    return printable if len(text) <= MAX_SHOWN_LENGTH else f"{printable[:-3]}..."


def _check_times(claims: Mapping[str, Any], skew_ms: int, now_ms: int) -> int:
    """Return the time at which the token stops being accepted."""
    for name in ("exp", "nbf"):
        if claims.get(name) is not None and _time_ms(claims[name]) is None:
            raise AuthenticationFailed(f"the token's {name} is not a time in seconds since 1970")
    expires_ms, starts_ms = _time_ms(claims.get("exp")), _time_ms(claims.get("nbf"))
    if expires_ms is None:
        raise AuthenticationFailed("the token has no expiry time (exp)")
    if now_ms >= expires_ms + skew_ms:
        raise AuthenticationFailed(f"the token expired at {_date(expires_ms)}; the broker's time is {_date(now_ms)}")
    if starts_ms is not None and now_ms < starts_ms - skew_ms:
        raise AuthenticationFailed(
            f"the token is not valid before {_date(starts_ms)}; the broker's time is {_date(now_ms)}"
        )
    return expires_ms + skew_ms


def _time_ms(seconds: Any) -> int | None:
    """Convert a claim to milliseconds, or return None if it is not a time."""
    return int(seconds * 1000) if type(seconds) in (int, float) and 0 <= seconds <= _LAST_SECOND else None


def _date(ms: int) -> str:
    return f"{_EPOCH + datetime.timedelta(milliseconds=ms):%Y-%m-%dT%H:%M:%SZ}"


def _check_audience(claims: Mapping[str, Any], provider: Provider) -> None:
    name = next((name for name in provider.audience_claim if name in claims), None)
    if name is None:
        found = f"no {' or '.join(provider.audience_claim)}"
        advice = f"; if the provider uses another claim, name it in oauth.{provider.name}.audience_claim"
    elif set(provider.audience).isdisjoint(texts(claims[name])):
        found, advice = _describe(name, [claims[name]]), ""
    else:
        return
    raise AuthenticationFailed(
        f"the token is for another audience: it has {found}, and oauth.{provider.name}.audience "
        f"is '{shown(', '.join(provider.audience))}'{advice}"
    )


def _find_user(claims: Mapping[str, Any], provider: Provider) -> Match:
    unverified = set() if provider.allow_unverified_email else unverified_addresses(claims)
    if match := first_match(provider.rules, partial(rule_values, claims, ignored=unverified)):
        return match
    if unverified and first_match(provider.rules, partial(rule_values, claims)):
        raise AuthenticationFailed(
            f"the provider marks the token's {_describe('email', [claims['email']])} as unverified, so it matches no "
            f"rule; verify it there, or set oauth.{provider.name}.allow_unverified_email = true if people cannot "
            "choose their own address"
        )
    found = list(dict.fromkeys(_describe(rule.field, claims_of_rule(claims, rule)) for rule in provider.rules))
    raise AuthenticationFailed(
        f"no rule in oauth.{provider.name}.principals maps the token to a valid user name: it has "
        f"{' and '.join(found[:_MAX_SHOWN_CLAIMS])}"
    )


def _describe(name: str, claims: Sequence[Any]) -> str:
    if values := [text for claim in claims for text in texts(claim)]:
        return f"{name} '{shown(', '.join(values))}'"
    return f"no text in {name}" if claims else f"no {name}"
