"""API tokens are verified against the data that the cluster stores for them."""

from __future__ import annotations

import msgspec
import pytest

from flyq.model.errors import AuthenticationFailed
from flyq.model.security import SecurityView, Token
from flyq.security.authn.tokens import check_token, secret_hash, token_text

SECRET = bytes(range(32))
TOKEN = Token("00ff00ff00ff00ff", "User:ann", secret_hash(SECRET), expires_ms=1000)
VIEW = SecurityView(enabled=True, tokens={TOKEN.token_id: TOKEN})
TEXT = token_text(TOKEN.token_id, SECRET)


def test_a_token_is_good_until_it_expires() -> None:
    assert check_token(VIEW, TEXT, 999) is TOKEN
    with pytest.raises(AuthenticationFailed, match="no longer valid"):
        check_token(VIEW, TEXT, 1000)
    for_ever = msgspec.structs.replace(TOKEN, expires_ms=0)
    assert check_token(SecurityView(tokens={TOKEN.token_id: for_ever}), TEXT, 10**15) is for_ever


def test_all_refusals_are_identical() -> None:
    messages = set()
    for view, text, now in (
        (VIEW, token_text(TOKEN.token_id, bytes(32)), 0),
        (VIEW, token_text("0" * 16, SECRET), 0),
        (VIEW, TEXT, 1000),
        (SecurityView(), TEXT, 0),
    ):
        with pytest.raises(AuthenticationFailed) as refused:
            check_token(view, text, now)
        messages.add(refused.value.message)
    assert len(messages) == 1


@pytest.mark.parametrize("text", ["", "flyq_", TEXT[:-1], TEXT + "A", TEXT.replace("_", "-", 1), TEXT + "\n", "ä" * 70])
def test_invalid_tokens(text: str) -> None:
    with pytest.raises(AuthenticationFailed, match="malformed token"):
        check_token(VIEW, text, 0)
