"""Map certificates and OAuth tokens to users with rules such as `CN=*` or `groups=on-call -> ops`.

The first matching rule applies. The user is the name after `->`, else the text matched by `*`, else the whole value of
the certificate field or claim. In a rule for a claim, a `*` after `->` repeats the matched text, and `has`
in place of `=` also looks into nested claims and at single words.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from flyq.model.errors import ConfigError, InvalidName
from flyq.model.security import check_user_name

SUBJECT_FIELDS = {"CN": "commonName", "O": "organizationName", "OU": "organizationalUnitName"}
ALT_NAME_FIELDS = {"DNS": "DNS", "EMAIL": "email", "URI": "URI"}
_PATTERN = re.compile(r"([^=*\s]+)=([^*]*)(\*?)([^*]*)")
_MEMBERSHIP = re.compile(r"([^=*\s]+)\s+has\s+([^*]*)(\*?)([^*]*)")
"""No text matches both patterns, because `_PATTERN` allows no space before the first `=`."""
_WRONG_ARROW = re.compile("=>|[\u2013\u2014]>|[\u2192\u21d2]")


class PrincipalRule(NamedTuple):
    """A parsed rule.

    If `star` is set, a value matches if it consists of `before`, any non-empty text and `after`. Otherwise it must
    equal `before`. `user` is the name after `->`, or empty. `is_membership` marks a rule with `has`.
    """

    field: str
    before: str
    star: bool
    after: str
    user: str
    is_membership: bool = False

    @property
    def copies_name(self) -> bool:
        """Whether the credential supplies the user's name or a part of it, instead of the rule."""
        return self.star and (not self.user or "*" in self.user)

    def user_of(self, value: str) -> str | None:
        """Return the user that a field value maps to, or None if the rule does not match."""
        if not self.star:
            return (self.user or value) if value == self.before else None
        matched = _between(self.before, value, self.after)
        return (self.user or "*").replace("*", matched) if matched else None


class Match(NamedTuple):
    """A user, and the rule that named it."""

    user: str
    rule: PrincipalRule


def parse_rule(text: str) -> PrincipalRule:
    """Parse one rule for certificates. Raises `ConfigError`."""
    rule = _split(text)
    if rule is None or rule.field not in (*SUBJECT_FIELDS, *ALT_NAME_FIELDS):
        raise ConfigError(
            f"{text[:100]!r} is not a certificate rule; write for example CN=* or DNS=shop.example.com -> shop, with "
            f"one of {', '.join((*SUBJECT_FIELDS, *ALT_NAME_FIELDS))} and at most one *"
        )
    if "->" in text:
        _check_name(rule.user)
    return rule


def parse_claim_rule(text: str) -> PrincipalRule:
    """Parse one rule for OAuth tokens. Raises `ConfigError`."""
    try:
        return _claim_rule(text)
    except ConfigError:
        if mistake := wrong_arrow(text):
            raise ConfigError(mistake) from None
        raise


def wrong_arrow(text: str) -> str:
    """Describe what a rule seems to have in place of `->`, or return an empty string."""
    found = None if "->" in text else _WRONG_ARROW.search(text)
    return f"in {text[:100]!r}, {found[0]} is not an arrow; write CLAIM=VALUE -> USER" if found else ""


def _claim_rule(text: str) -> PrincipalRule:
    rule = _split(text) or _split(text, is_membership=True)
    if rule is None or rule.user.count("*") > rule.star:
        raise ConfigError(
            f"{text[:100]!r} is not a rule for a claim; write for example client_id=*, scope has write -> shop or "
            "sub=team:* -> team.*, with at most one *, which may be repeated once after the arrow"
        )
    if "->" in text or not rule.star:
        _check_name(rule.user.replace("*", "x") if "->" in text else rule.before)
    return rule


def certificate_user(certificate: Mapping[str, Any], rules: Iterable[PrincipalRule]) -> str | None:
    """Return the user that a verified certificate (as from `ssl.SSLObject.getpeercert`) maps to, or None."""
    match = first_match(rules, partial(_certificate_values, certificate))
    return None if match is None else match.user


def first_match(rules: Iterable[PrincipalRule], values: Callable[[PrincipalRule], Iterable[str]]) -> Match | None:
    """Return the first rule that maps one of its `values` to a valid user name, or None."""
    for rule in rules:
        for value in values(rule):
            user = rule.user_of(value)
            if user is not None:
                try:
                    return Match(check_user_name(user), rule)
                except InvalidName:
                    continue
    return None


def _between(before: str, text: str, after: str) -> str:
    """Return the text between a prefix and a suffix, or an empty string if it lacks either."""
    return text[len(before) : len(text) - len(after)] if text.startswith(before) and text.endswith(after) else ""


def _split(text: str, *, is_membership: bool = False) -> PrincipalRule | None:
    pattern, _, user = (part.strip() for part in text.partition("->"))
    found = (_MEMBERSHIP if is_membership else _PATTERN).fullmatch(pattern)
    if found is None or not (found[2] or found[3]):
        return None
    return PrincipalRule(found[1], found[2], bool(found[3]), found[4], user, is_membership)


def _check_name(name: str) -> None:
    try:
        check_user_name(name)
    except InvalidName as error:
        raise ConfigError(error.message) from None


def _certificate_values(certificate: Mapping[str, Any], rule: PrincipalRule) -> list[str]:
    field = rule.field
    if field in ALT_NAME_FIELDS:
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == ALT_NAME_FIELDS[field]]
    return [value for part in certificate.get("subject", ()) for kind, value in part if kind == SUBJECT_FIELDS[field]]
