"""Finds variables that would be settings, but for a missing second underscore. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from flyq.app.config_sections import NamedSections, is_section_name

_SERVICE_NAME = re.compile(r"_(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_ADDR|_PORT|_PROTO)?)\Z")


def is_service_link(name: str, value: str) -> bool:
    """Return whether Kubernetes or Docker has set the variable, as for a service named `flyq-kafka` or `kafka`."""
    return bool(_SERVICE_NAME.search(name)) or (name.endswith("_PORT") and "://" in value)


def variable_of(key: str) -> str:
    return "FLYQ_" + key.upper().replace(".", "__")


def misspelled_variables(
    env: Mapping[str, str], keys: Iterable[str], named: Collection[NamedSections]
) -> Iterator[tuple[str, str]]:
    """Yield each such variable that has a value, and the key of its setting."""
    by_name = {variable_of(key).replace("__", "_"): key for key in keys}
    for name in sorted(env):
        if not name.startswith("FLYQ_") or not env[name] or is_service_link(name, env[name]):
            continue
        if key := by_name.get(name) or _named_key(name, named):
            yield name, key


def _named_key(name: str, named: Iterable[NamedSections]) -> str | None:
    """Return `oauth.sso.issuer` for `FLYQ_OAUTH_SSO_ISSUER`."""
    for sections in named:
        # The shortest name gives the longest key: `kafka_port` rather than `port`.
        match = re.fullmatch(rf"flyq_{sections.prefix}_(\w+?)_({'|'.join(sections.keys)})", name.lower())
        if match and is_section_name(match[1]):
            return f"{sections.prefix}.{match[1]}.{match[2]}"
    return None
