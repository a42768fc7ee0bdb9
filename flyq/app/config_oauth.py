"""The `oauth.NAME` sections: the identity providers whose tokens log in."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

import msgspec

from flyq.app.config_agreement import EQUAL_FOR_CLIENTS, LOCAL
from flyq.app.config_sections import NamedSections
from flyq.app.config_values import Key, boolean, duration, entries, text
from flyq.model.errors import ConfigError
from flyq.security.authn.oauth import check_key_url
from flyq.security.authn.principal_rules import parse_claim_rule, wrong_arrow

_REQUIRED = {
    "issuer": "the `iss` claim of the provider's tokens",
    "audience": 'the `aud` claim of tokens for this cluster, such as ["flyq"]',
    "audience_claim": 'the claim that names the audience, such as "aud"',
    "principals": 'rules that map a claim to a user, such as ["client_id=*"]',
}
_ENDPOINT = re.compile(r"/\.well-known/|/protocol/openid-connect|/(token|authorize)/?$")
_SECOND_RULE = re.compile(r",\s+(?!(?i:cn|ou|o|dc|c|l|st)=)[^\s=]+(=| has )")
"""The parts of an LDAP name, which one value may contain, do not count."""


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
    audience_claim: tuple[str, ...] = ("aud",)
    allow_unverified_email: bool = False


def _trimmed(value: object) -> str:
    """Parse text that is compared exactly, and to which pasting may have added spaces."""
    return str(text()(value)).strip()


def _audience(value: object) -> tuple[str, ...]:
    names = tuple(map(_trimmed, entries(value, 'a list of names such as ["flyq"]')))
    if not all(names):
        raise ConfigError("must not contain an empty name")
    return names


def _audience_claim(value: object) -> tuple[str, ...]:
    names = tuple(map(_trimmed, entries(value, 'the name of a claim, such as "client_id", or a list of them')))
    if not all(re.fullmatch(r"[^\s,*]+", name) for name in names):
        raise ConfigError('must name each claim separately, as in ["aud", "client_id"]')
    if "iss" in names:
        raise ConfigError("must not be iss, which is the same in all of the provider's tokens")
    return names


def _claim_rules(value: object) -> tuple[str, ...]:
    rules = entries(value, "a list of rules such as client_id=*")
    for rule in rules:
        parse_claim_rule(rule)
    return rules


OAUTH_KEYS: dict[str, Key] = {
    "issuer": Key(_trimmed, "the provider's `iss` claim, exactly; required", EQUAL_FOR_CLIENTS),
    "audience": Key(_audience, "names of which a token's audience must contain one; required", EQUAL_FOR_CLIENTS),
    "audience_claim": Key(
        _audience_claim, "the claim with a token's audience; of several, the first that it has", EQUAL_FOR_CLIENTS
    ),
    "principals": Key(
        _claim_rules, "rules that map a claim to a user; the first match applies; required", EQUAL_FOR_CLIENTS
    ),
    "allow_unverified_email": Key(
        boolean, "rules also match an address that the provider marks as unverified", EQUAL_FOR_CLIENTS
    ),
    "jwks_url": Key(_trimmed, "URL of the provider's keys; empty = discovered from the issuer", LOCAL),
    "authority": Key(text(), "CA file that verifies the provider (PEM); empty = the system trust store", LOCAL),
    "token_file": Key(text(), "file with a bearer token for fetching the keys; empty = none", LOCAL),
    "clock_skew_ms": Key(duration(0, 3_600_000), "tolerance for a token's `exp` and `nbf` claims", EQUAL_FOR_CLIENTS),
    # An alert fires when the keys are an hour old.
    "refresh_ms": Key(duration(100, 1_800_000), "interval between fetches of the keys", LOCAL),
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


def oauth_warnings(sections: Mapping[str, OAuthSection]) -> list[str]:
    """Describe the settings that are valid, but probably mistakes."""
    return [f"oauth.{name}.{key}: {it}" for name, section in sections.items() for key, it in _mistakes(section)]


def _mistakes(section: OAuthSection) -> Iterator[tuple[str, str]]:
    if _ENDPOINT.search(section.issuer):
        yield "issuer", "this looks like a discovery URL or another endpoint; use the `iss` claim of the tokens"
    if "/.well-known/openid-configuration" in section.jwks_url and "jwks" not in section.jwks_url:
        yield "jwks_url", "this looks like a discovery URL; use the `jwks_uri` in that document"
    for name in section.audience:
        if re.search(r"[,; ]", name):
            yield "audience", f'{name[:100]!r} is one name; write several as ["a", "b"], or as a,b in a variable'
        elif "*" in name:
            yield "audience", f"the * in {name[:100]!r} is not a wildcard; list each name"
    for rule in section.principals:
        if mistake := wrong_arrow(rule) or _rule_mistake(rule):
            yield "principals", mistake


def _rule_mistake(source: str) -> str:
    rule, quoted = parse_claim_rule(source), repr(source[:100])
    if _SECOND_RULE.search(source):
        return f"{quoted} is one rule; put each rule in its own quotes"
    if rule.before.startswith((" ", "=", '"', "'")):
        return f"{quoted} matches only values that start with {rule.before[0]!r}; write CLAIM=VALUE"
    if not rule.is_membership and rule.field.startswith(("realm_access.", "resource_access.")):
        return f"{quoted} does not match a nested claim; write `has` in place of ="
    if not rule.is_membership and rule.field == "scope" and " " not in rule.before + rule.after:
        return f"{quoted} does not match one of several space-separated scopes; write `has` in place of ="
    return ""
