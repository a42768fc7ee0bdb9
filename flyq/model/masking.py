"""Mask the secrets in text that repeats a user's input.

Secrets are recognized by their form. Replacing a known password wherever it occurs would instead reveal one that is
also a word. Every rule takes linear time, because clients choose the text.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

MASK = "***"


class _Rule(NamedTuple):
    """A kind of secret. `pattern` is tried only on text that contains one of `hints`, which is much faster."""

    hints: tuple[str, ...]
    pattern: str
    replacement: str | Callable[[re.Match[str]], str]


def _mask_jwt(found: re.Match[str]) -> str:
    return f"eyJ{MASK}" if found["claims"] else found[0]


def _mask_url(found: re.Match[str]) -> str:
    password, _, host = found["rest"].rpartition("@")
    return f"{found['user']}{MASK}@{host}" if password else found[0]


_SECRET_NAMES = ("password", "secret", "token")
_NAME = f"(?:{'|'.join(_SECRET_NAMES)})"
_NO_PLACEHOLDER = rf"(?!(?-i:{_NAME.upper()})\b)"  # advice says password=PASSWORD
_QUOTED_SETTING = rf"""({_NAME}(?: ?= ?|['"]: ?))(['"])(?![\s,;]){_NO_PLACEHOLDER}(?:\\.|(?!\2).)+"""
_BARE_SETTING = rf"""({_NAME}=)(?![,;.)`]){_NO_PLACEHOLDER}[^\s'"]+"""

# Messages truncate long input, so a secret may lack its end.
_RULES = (
    # FlyQ's token. Its id is public.
    _Rule(("flyq_",), r"(flyq_[0-9a-f]{16}_)[\w-]{16,}", rf"\1{MASK}"),
    # A JWT, whose header and claims both start with `{"` in base64.
    _Rule((".eyj",), r"eyJ[\w-]*(?P<claims>\.eyJ[\w-]*(?:\.[\w-]+)?)?", _mask_jwt),
    # scheme://user:PASSWORD@host, but not scheme://host:port/path@more. Taken for a path, a URL loses one slash.
    _Rule(("@",), r"(?P<user>://?[^\s:/\[]*:)(?!\d{1,5}[/,])(?P<rest>\S+)", _mask_url),
    # user:PASSWORD@host:port. Without the port, it could be a principal such as User:ann@example.com.
    _Rule(("@",), r"(?<![\w.:@-])([\w.-]+:)[^\s:/@]+(?=@[\w.-]+:\d)", rf"\1{MASK}"),
    # A setting or query parameter: password="VALUE", 'password': 'VALUE' or password=VALUE.
    _Rule(_SECRET_NAMES, _QUOTED_SETTING, rf"\1\2{MASK}"),
    _Rule(_SECRET_NAMES, _BARE_SETTING, rf"\1{MASK}"),
    # The content of a key file, given instead of its path.
    _Rule(("private key-----",), r"(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----)[\w\s+/=\\]+", rf"\1{MASK}"),
)


def mask(text: str) -> str:
    """Return `text` with each secret replaced by `***`. Apply it to messages, never to records or stored names."""
    lowercase = text.lower()
    for hints, pattern, replacement in _RULES:
        for hint in hints:
            if hint in lowercase:
                # Some input, such as a host name, is converted to lowercase before it is repeated.
                text = re.sub(pattern, replacement, text, flags=re.ASCII | re.IGNORECASE)
                break
    return text


def mask_strings(value: Any) -> Any:
    """Apply `mask` to each string in nested dicts, lists and tuples. Masking their JSON instead could corrupt it."""
    if isinstance(value, str):
        return mask(value)
    if isinstance(value, dict):
        return {mask_strings(key): mask_strings(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = map(mask_strings, value)
        return list(items) if isinstance(value, list) else tuple(items)
    return value
