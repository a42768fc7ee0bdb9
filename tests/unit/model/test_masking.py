"""Each kind of secret is masked, and text that only resembles one is kept."""

from __future__ import annotations

import pickle

import pytest

from flyq.model.errors import UsageError, error_table
from flyq.model.masking import mask, mask_strings
from flyq.security.authn.tokens import token_text

TOKEN = token_text("0123456789abcdef", bytes(range(224, 256)))
MASKED_TOKEN = "flyq_0123456789abcdef_***"
JWT = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2ln-bmF0_dXJl"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"unknown user {TOKEN!r}; see the list", f"unknown user {MASKED_TOKEN!r}; see the list"),
        (f"User:{TOKEN},{TOKEN}", f"User:{MASKED_TOKEN},{MASKED_TOKEN}"),
        (TOKEN[:40], MASKED_TOKEN),
        (TOKEN.upper(), MASKED_TOKEN.upper()),
        (f"Bearer%20{JWT}.", "Bearer%20eyJ***."),
        (JWT[:30], "eyJ***"),
        (JWT.lower(), "eyJ***"),
        ("postgresql://ann:sesame@db/shop", "postgresql://ann:***@db/shop"),
        ("'https://ann@shop:p@ss/w:rd#@sso:8443/token' failed", "'https://ann@shop:***@sso:8443/token' failed"),
        ("redis://:1234@cache", "redis://:***@cache"),
        ("/home/https:/ann:sesame@sso is missing", "/home/https:/ann:***@sso is missing"),
        ("ann:sesame@broker-1:7171", "ann:***@broker-1:7171"),
        ("not 'sasl.password=se,sa.me'", "not 'sasl.password=***'"),
        ("https://sso/token?client_secret=sesame failed", "https://sso/token?client_secret=*** failed"),
        ("FLYQ_CLIENT__TOKEN=opaque", "FLYQ_CLIENT__TOKEN=***"),
        (r'username="ann" password="open \" sesame";', 'username="ann" password="***";'),
        ("{'user': 'ann', 'password': 'open sesame'}", "{'user': 'ann', 'password': '***'}"),
        ("password = 'trunca", "password = '***"),
        (r"-----BEGIN EC PRIVATE KEY-----\nMH+/c=\n-----END", "-----BEGIN EC PRIVATE KEY-----***-----END"),
    ],
)
def test_secrets(text: str, expected: str) -> None:
    assert mask(text) == expected
    assert mask(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "token 0123456789abcdef",
        "flyq_0123456789abcdef_orders",
        "flyq_auth_failures_total",
        "monkeyJumps.events",
        "next page eyJhZnRlciI6ImEifQ",
        "User:ann@example.com: deleted",
        "1@kafka-1:7172:7173,2@[::1]:7172:7173,3@10.0.0.3:7172:7173",
        "https://sso:8443/users/ann@example.com",
        "https://ann@sso:8443",
        "client.password: must be text",
        "pass user= and password=, or token=, to connect()",
        'write username="NAME" password="PASSWORD";',
        "token_file=/run/token",
    ],
)
def test_other_text_is_kept(text: str) -> None:
    assert mask(text) == text


def test_nested_values_keep_their_shape() -> None:
    assert mask_strings({TOKEN: [(TOKEN, 1)], 2: None}) == {MASKED_TOKEN: [(MASKED_TOKEN, 1)], 2: None}


def test_every_error_masks_its_message() -> None:
    for kind in error_table().values():
        error = kind(f"not {TOKEN}")
        assert error.message == f"not {MASKED_TOKEN}"
        assert TOKEN not in f"{error} {error!r} {pickle.dumps(error)!r}"


def test_an_error_still_takes_an_exception_as_its_message() -> None:
    assert str(UsageError(ValueError("cause"))) == "cause"
