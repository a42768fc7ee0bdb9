"""Map client certificates to users with rules such as `CN=*` or `DNS=shop.example.com -> shop`.

The first matching rule applies. The user is the name after `->`, else the text matched by `*`, else the whole value of
the certificate field.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from flyq.model.errors import ConfigError, InvalidName
from flyq.model.security import check_user_name

SUBJECT_FIELDS = {"CN": "commonName", "O": "organizationName", "OU": "organizationalUnitName"}
ALT_NAME_FIELDS = {"DNS": "DNS", "EMAIL": "email", "URI": "URI"}
_RULE = re.compile(r"([A-Z]+)=([^*]*)(\*?)([^*]*)")


class PrincipalRule(NamedTuple):
    """A parsed rule.

    If `star` is set, a value matches if it consists of `before`, any non-empty text and `after`. Otherwise it must
    equal `before`. `user` is the name after `->`, or empty.
    """

    field: str
    before: str
    star: bool
    after: str
    user: str

    def user_of(self, value: str) -> str | None:
        """Return the user that a field value maps to, or None if the rule does not match."""
        if not self.star:
            return (self.user or value) if value == self.before else None
        if len(value) <= len(self.before) + len(self.after):
            return None
        if not (value.startswith(self.before) and value.endswith(self.after)):
            return None
        return self.user or value[len(self.before) : len(value) - len(self.after)]


def parse_rule(text: str) -> PrincipalRule:
    """Parse one rule. Raises `ConfigError`."""
    pattern, arrow, user = (part.strip() for part in text.partition("->"))
    found = _RULE.fullmatch(pattern)
    if found is None or found[1] not in (*SUBJECT_FIELDS, *ALT_NAME_FIELDS) or not (found[2] or found[3]):
        raise ConfigError(
            f"{text[:100]!r} is not a certificate rule; write for example CN=* or DNS=shop.example.com -> shop, with "
            f"one of {', '.join((*SUBJECT_FIELDS, *ALT_NAME_FIELDS))} and at most one *"
        )
    if arrow:
        try:
            check_user_name(user)
        except InvalidName as error:
            raise ConfigError(error.message) from None
    return PrincipalRule(found[1], found[2], bool(found[3]), found[4], user)


def certificate_user(certificate: Mapping[str, Any], rules: Iterable[PrincipalRule]) -> str | None:
    """Return the user that a verified certificate (as from `ssl.SSLObject.getpeercert`) maps to, or None."""
    for rule in rules:
        for value in _values(certificate, rule.field):
            user = rule.user_of(value)
            if user is not None:
                try:
                    return check_user_name(user)
                except InvalidName:
                    continue
    return None


def _values(certificate: Mapping[str, Any], field: str) -> list[str]:
    if field in ALT_NAME_FIELDS:
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == ALT_NAME_FIELDS[field]]
    return [value for part in certificate.get("subject", ()) for kind, value in part if kind == SUBJECT_FIELDS[field]]
