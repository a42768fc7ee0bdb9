"""The `oauth.NAME` sections: the identity providers whose tokens log in."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from flyq.app.config_sections import NamedSections
from flyq.app.config_values import Key, duration, entries, text
from flyq.model.errors import ConfigError
from flyq.security.authn.oauth import check_key_url
from flyq.security.authn.principal_rules import parse_claim_rule

_REQUIRED = {
    "issuer": "the `iss` claim of the provider's tokens",
    "audience": 'the `aud` claim of tokens for this cluster, such as ["flyq"]',
    "principals": 'rules that map a claim to a user, such as ["client_id=*"]',
}


class OAuthSection(msgspec.Struct, frozen=True):
    """An identity provider as configured. Empty text means unset."""

    issuer: str = ""
    audience: tuple[str, ...] = ()
    principals: tuple[str, ...] = ()
    jwks_url: str = ""
    authority: str = ""
    token_file: str = ""
    clock_skew_ms: int = 30_000
    refresh_ms: int = 300_000


def _trimmed(value: object) -> str:
    """Parse text that is compared exactly, and to which pasting may have added spaces."""
    return str(text()(value)).strip()


def _audience(value: object) -> tuple[str, ...]:
    names = tuple(map(_trimmed, entries(value, 'a list of names such as ["flyq"]')))
    if not all(names):
        raise ConfigError("must not contain an empty name")
    return names


def _claim_rules(value: object) -> tuple[str, ...]:
    rules = entries(value, "a list of rules such as client_id=*")
    for rule in rules:
        parse_claim_rule(rule)
    return rules


OAUTH_KEYS: dict[str, Key] = {
    "issuer": Key(_trimmed, "the provider's `iss` claim, exactly; required"),
    "audience": Key(_audience, "names of which a token's `aud` claim must contain one; required"),
    "principals": Key(_claim_rules, "rules that map a claim to a user; the first match applies; required"),
    "jwks_url": Key(_trimmed, "URL of the provider's keys; empty = discovered from the issuer"),
    "authority": Key(text(), "CA file that verifies the provider (PEM); empty = the system trust store"),
    "token_file": Key(text(), "file with a bearer token for fetching the keys; empty = none"),
    "clock_skew_ms": Key(duration(0, 3_600_000), "tolerance for a token's `exp` and `nbf` claims"),
    # An alert fires when the keys are an hour old.
    "refresh_ms": Key(duration(100, 1_800_000), "interval between fetches of the keys"),
}
"""The keys of an `[oauth.NAME]` section."""

OAUTH = NamedSections("oauth", OAuthSection, OAUTH_KEYS, noun="provider", example_name="sso", example_key="issuer")


def check_oauth(sections: Mapping[str, OAuthSection]) -> None:
    """Raise `ConfigError` if a broker must not start with these sections."""
    names_by_issuer: dict[str, str] = {}
    for name, section in sections.items():
        for key, advice in _REQUIRED.items():
            if not getattr(section, key):
                raise ConfigError(f"oauth.{name}.{key} is required; set it to {advice}")
        if (other := names_by_issuer.setdefault(section.issuer, name)) != name:
            raise ConfigError(
                f"oauth.{other} and oauth.{name} have the same issuer, {section.issuer}; merge their audience and "
                "principals into one section"
            )
        # With `jwks_url`, the issuer is only compared with tokens, and need not be a URL.
        key = "jwks_url" if section.jwks_url else "issuer"
        try:
            check_key_url(getattr(section, key))
        except ConfigError as error:
            raise ConfigError(f"oauth.{name}.{key}: {error.message}") from None
