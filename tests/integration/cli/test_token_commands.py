"""The lifetimes and token ids of `flyq admin tokens`."""

from __future__ import annotations

import json
import time

import pytest

from flyq.client.admin import security
from tests.support.commands import Flyq

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def test_a_fast_client_gets_the_lifetime_that_it_asks_for(flyq: Flyq, monkeypatch: pytest.MonkeyPatch) -> None:
    assert flyq("admin", "users", "create", "early", "--no-password").code == 0
    monkeypatch.setattr(security, "_now_ms", lambda: int(time.time() * 1000) + 90 * 24 * HOUR_MS)
    made = json.loads(flyq("admin", "tokens", "create", "early", "--expires", "1h", "--format", "json").out)
    listed = json.loads(flyq("admin", "tokens", "list", "--format", "json").out)["tokens"]
    [token] = [row for row in listed if row["user"] == "early"]
    assert made["expires_ms"] == token["expires_ms"] == token["created_ms"] + HOUR_MS
    refused = flyq("admin", "tokens", "alter", token["token_id"], "--expires", "2h")
    assert refused.code and "behind this client's" in refused.err


def test_a_whole_token_is_taken_for_its_id_and_not_repeated(flyq: Flyq) -> None:
    assert flyq("admin", "users", "create", "leaky", "--no-password").code == 0
    text = flyq("admin", "tokens", "create", "leaky").out.decode().strip()
    token_id = text.split("_")[1]
    assert flyq("admin", "tokens", "alter", text, "--note", "leaked") == (0, f"{token_id}: changed\n".encode(), "")
    truncated = flyq("admin", "tokens", "delete", text[:-1], "-y", "--format", "json")
    assert truncated.code == 4 and text[-20:-1] not in truncated.out.decode() + truncated.err
    assert flyq("admin", "tokens", "delete", text, "-y") == (0, f"{token_id}: deleted\n".encode(), "")
