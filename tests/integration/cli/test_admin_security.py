"""`flyq admin users|tokens|acls|quotas`. Secrets are never passed as arguments, and only a new token is printed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import Flyq
from tests.support.manual.json_documents import check

pytestmark = pytest.mark.slow


@pytest.fixture
def user(flyq: Flyq, request: pytest.FixtureRequest) -> str:
    """A user without a password."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name)[:100]
    assert flyq("admin", "users", "create", name, "--no-password") == (0, f"{name}: created\n".encode(), "")
    return name


def rows(flyq: Flyq, noun: str) -> list[dict[str, Any]]:
    done = flyq("admin", noun, "list", "--format", "json")
    assert done.code == 0, done.err
    document = json.loads(done.out)
    check(f"admin {noun} list", document)
    found: list[dict[str, Any]] = document[noun]
    return found


def test_user_lifecycle(flyq: Flyq, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = tmp_path / "password"
    secret.write_text("open sesame\nand no more\n")
    create = ("admin", "users", "create", "ann")
    assert flyq(*create, "--password-file", secret) == (0, b"ann: created\n", "")
    assert flyq(*create, "--no-password").code == 1
    [ann] = [row for row in rows(flyq, "users") if row["user"] == "ann"]
    assert (ann["password"], ann["tokens"]) == (True, 0)
    monkeypatch.setenv("FLYQ_NEW_PASSWORD", "from the environment")
    assert flyq("admin", "users", "alter", "ann").out == b"ann: changed\n"
    monkeypatch.delenv("FLYQ_NEW_PASSWORD")
    assert flyq("admin", "users", "alter", "ann", "--password-file", "-", stdin=b"typed\n").code == 0
    assert b"sesame" not in flyq("admin", "users", "list").out
    assert flyq("admin", "users", "delete", "ann").code == 2  # no terminal to prompt on
    assert flyq("admin", "users", "delete", "ann", "-y").out == b"ann: deleted\n"
    assert flyq("admin", "users", "delete", "ann", "-y").code == 4


@pytest.mark.parametrize(
    ("more", "why"),
    [
        ([], "no password: pass --password-file FILE"),
        (["--password-file", "/nowhere/at/all"], "cannot be read"),
        (["--password-file", "-"], "standard input contains no password"),
        (["--password-file", "-", "--no-password"], "mutually exclusive"),
        (["swordfish"], "unexpected extra argument"),
    ],
)
def test_invalid_passwords(flyq: Flyq, more: list[str], why: str) -> None:
    done = flyq("admin", "users", "create", "nobody", *more)
    assert done.code == 2
    assert why in done.err


def test_token_lifecycle(flyq: Flyq, user: str) -> None:
    done = flyq("admin", "tokens", "create", user, "-s", "describe", "--expires", "1h", "--note", "pages")
    assert done.code == 0
    text = done.out.decode().strip()
    token_id = text.split("_")[1]
    [token] = [row for row in rows(flyq, "tokens") if row["user"] == user]
    assert (token["token_id"], token["scopes"], token["note"]) == (token_id, ["describe"], "pages")
    assert token["expires_ms"] - token["created_ms"] == pytest.approx(3_600_000, abs=60_000)
    assert text.encode() not in flyq("admin", "tokens", "list", "--format", "json").out
    assert flyq("admin", "tokens", "alter", token_id, "--expires", "never").code == 0
    assert [row["expires_ms"] for row in rows(flyq, "tokens") if row["user"] == user] == [None]
    assert flyq("admin", "tokens", "delete", token_id, "-y").code == 0
    assert flyq("admin", "tokens", "delete", token_id, "-y").code == 4
    made = flyq("admin", "tokens", "create", user, "--format", "json")
    check("admin tokens create", json.loads(made.out))


@pytest.mark.parametrize(
    ("option", "why"),
    [
        (("--expires", "90ms"), "of 90 ms is too short; use a duration such as 30d"),
        (("--expires", "0s"), "of 0 ms is too short"),
        (("--note", "für die Seiten"), "printable ASCII"),
        (("--note", "pages\n"), "printable ASCII"),
    ],
)
def test_invalid_token_options(flyq: Flyq, user: str, option: tuple[str, str], why: str) -> None:
    done = flyq("admin", "tokens", "create", user, *option)
    assert done.code and why in done.err
    assert "metadata command" not in done.err
    assert not [row for row in rows(flyq, "tokens") if row["user"] == user]


def test_acls(flyq: Flyq, user: str, topic: str) -> None:
    principal = f"User:{user}"
    rule = (principal, "-o", "read", "-o", "describe", "--topic", f"{topic}*", "--group", "a b\\xff")
    assert flyq("admin", "acls", "create", *rule).out == b"4 ACLs added, 0 already existed\n"
    found = [row for row in rows(flyq, "acls") if row["principal"] == principal]
    assert {(row["operation"], row["name"]) for row in found} == {
        (operation, name) for operation in ("describe", "read") for name in (f"{topic}*", "a\\x20b\\xff")
    }
    assert b"all operations are allowed" in flyq("admin", "acls", "list", principal).out
    assert flyq("admin", "acls", "delete", *rule, "-y").out == b"4 ACLs deleted, 0 did not exist\n"
    assert flyq("admin", "acls", "create", principal, "-o", "read").code == 2
    assert (
        "write does not apply to group" in flyq("admin", "acls", "create", principal, "-o", "write", "--group", "g").err
    )
    assert flyq("admin", "acls", "create", "somebody", "-o", "read", "--cluster").code == 1
    wrong = flyq("admin", "acls", "check", principal, "-o", "read", "--topic", "a*")
    assert (wrong.code, "not a pattern" in wrong.err) == (2, True)


def test_acls_on_transactional_ids(flyq: Flyq, user: str) -> None:
    rule = (f"User:{user}", "-o", "write", "--transactional-id", "billing-*")
    assert flyq("admin", "acls", "create", *rule).code == 0
    assert [row["name"] for row in rows(flyq, "acls") if row["principal"] == rule[0]] == ["billing-*"]
    assert "read does not apply" in flyq("admin", "acls", "create", rule[0], "-o", "read", *rule[3:]).err
    assert flyq("admin", "acls", "delete", *rule, "-y").code == 0


def test_dry_runs_report_changes_without_applying_them(flyq: Flyq, user: str) -> None:
    subject, unknown_user = f"User:{user}", f"{user}-2"
    token_id = flyq("admin", "tokens", "create", user).out.decode().split("_")[1]
    rule = (subject, "-o", "read", "--topic", "a")
    assert flyq("admin", "acls", "create", *rule).code == 0
    assert flyq("admin", "quotas", "alter", subject, "-l", "connections=5").code == 0
    nouns = ("users", "tokens", "acls", "quotas")
    before = [rows(flyq, noun) for noun in nouns]
    for command, expected_message in (
        (("users", "create", unknown_user, "--no-password"), f"{unknown_user}: would be created"),
        (("users", "alter", user, "--no-password"), f"{user}: would be changed"),
        (("users", "delete", user), f"{user}: would be deleted"),
        (("tokens", "create", user), f"{user}: a token would be created"),
        (("tokens", "alter", token_id, "--note", "x"), f"{token_id}: would be changed"),
        (("tokens", "delete", token_id), f"{token_id}: would be deleted"),
        (("acls", "create", *rule, "-o", "write"), "1 ACLs would be added, 1 already existed"),
        (("acls", "delete", *rule, "-o", "write"), "1 ACLs would be deleted, 1 did not exist"),
        (("acls", "enforce", "off"), "rules: would be not enforced"),
        (("quotas", "alter", subject, "-l", "groups=7"), f"{subject}: would have connections=5, groups=7"),
        (("quotas", "delete", subject), f"{subject}: would have no limits"),
    ):
        assert flyq("admin", *command, "--dry-run") == (0, f"{expected_message}\n".encode(), ""), command
    for wrong, code in (
        (("users", "create", user, "--no-password"), 1),
        (("users", "alter", unknown_user, "--no-password"), 4),
        (("users", "delete", unknown_user), 4),
        (("tokens", "create", unknown_user), 4),
        (("tokens", "delete", "0" * 16), 4),
        (("acls", "enforce", "on"), 1),
        (("quotas", "alter", subject, "-l", "conections=5"), 1),
    ):
        assert flyq("admin", *wrong, "--dry-run").code == code, wrong
    assert json.loads(flyq("admin", "tokens", "create", user, "--dry-run", "--format", "json").out)["token"] is None
    assert [rows(flyq, noun) for noun in nouns] == before


def test_an_admin_cannot_lock_themselves_out(flyq: Flyq, topic: str) -> None:
    done = flyq("admin", "acls", "enforce", "on", "-y")
    assert done.code == 1
    assert "authenticate as a user with the ACL `all on all *`" in done.err
    assert flyq("admin", "topics", "list", topic).code == 0


def test_quotas(flyq: Flyq, user: str) -> None:
    subject = f"User:{user}"
    done = flyq("admin", "quotas", "alter", subject, "-l", "bytes_in_per_second=10MiB", "-l", "connections=5")
    assert done.out == f"{subject}: bytes_in_per_second=10485760, connections=5\n".encode()
    assert {row["limit"]: row["value"] for row in rows(flyq, "quotas") if row["subject"] == subject} == {
        "bytes_in_per_second": 10_485_760, "connections": 5,
    }  # fmt: skip
    assert flyq("admin", "quotas", "alter", subject, "-l", "conections=5").code == 1
    assert flyq("admin", "quotas", "delete", subject, "-y").out == f"{subject}: no limits\n".encode()


def test_a_deny_rule_that_may_deny_nothing_is_stored_with_a_warning(flyq: Flyq, user: str) -> None:
    def create(principal: str, group: str, *more: str) -> str:
        done = flyq("admin", "acls", "create", principal, "-o", "read", "-o", "delete", "--group", group, *more)
        assert (done.code, done.out) == (0, b"2 ACLs added, 0 already existed\n")
        return done.err

    [unknown] = create("User:mistyped", "doubtful", "--deny").splitlines()
    assert unknown.startswith("flyq: warning: there is no user mistyped")
    for principal in (f"User:{user}", "User:*", "anonymous"):
        assert create(principal, "doubtful-*", "--deny") == ""
    assert create("User:created-later", "doubtful") == ""


def test_a_deny_rule_with_a_misplaced_star_is_refused(flyq: Flyq, user: str) -> None:
    rule = f"User:{user}", "-o", "read", "--deny", "--group"
    refused = flyq("admin", "acls", "create", *rule, "*-payroll")
    assert refused.code != 0 and "would deny nothing" in refused.err
    assert flyq("admin", "acls", "create", *rule, r"\x2a-payroll").out.startswith(b"1 ACLs added")
    assert flyq("admin", "acls", "delete", *rule, "*-payroll", "-y").out.startswith(b"1 ACLs deleted")
