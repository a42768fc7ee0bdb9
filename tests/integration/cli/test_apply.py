"""`flyq admin apply` and `export`, against a broker that enforces ACLs."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands import Flyq, read_line, start, stop
from tests.support.manual.json_documents import check

pytestmark = pytest.mark.slow

FILE = """
defaults = {"retention.ms" = "14d"}
topics."shop.orders" = {partitions = 2, configs = {"retention.ms" = "30d"}}
users = {admin = {password_env = "ADMIN"}, shop = {password_file = "shop"}}
acls = [
    {principal = "User:admin", operations = ["all"], everything = true},
    {principal = "User:shop", operations = ["read", "write"], topics = ["shop.*"]},
]
quotas."User:shop" = {bytes_in_per_second = "1MiB"}
"""


@contextlib.contextmanager
def dev_broker(*options: str) -> Iterator[str]:
    process = start("dev", "--port", "0", *options)
    try:
        yield read_line(process.stdout).split()[-1].decode()
    finally:
        stop(process)


@pytest.fixture
def address() -> Iterator[str]:
    """An empty broker for each test."""
    with dev_broker() as found:
        yield found


@pytest.fixture
def file(flyq: Flyq, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "shop").write_text("secret of shop\n")
    monkeypatch.setenv("ADMIN", "secret of admin")
    (tmp_path / "cluster.toml").write_text(FILE)
    return tmp_path / "cluster.toml"


def log_in(monkeypatch: pytest.MonkeyPatch, user: str, password: str) -> None:
    monkeypatch.setenv("FLYQ_CLIENT__USER", user)
    monkeypatch.setenv("FLYQ_CLIENT__PASSWORD", password)


def test_apply_repeat_and_change(flyq: Flyq, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    empty = flyq("admin", "export").out
    assert b"+ topic shop.orders" in flyq("admin", "apply", file, "--dry-run").out
    assert flyq("admin", "apply", file).code == 2  # no terminal to prompt on
    assert flyq("admin", "export").out == empty
    done = flyq("admin", "apply", file, "--yes", "--format", "json")
    assert done.code == 0, done.err
    check("admin apply", json.loads(done.out))
    assert "secret" not in done.out.decode() + done.err
    log_in(monkeypatch, "admin", "secret of admin")
    assert flyq("admin", "acls", "enforce", "on", "-y").code == 0
    assert flyq("admin", "apply", file) == (0, b"nothing to change\n", "")

    changed = FILE.replace("14d", "60d").replace('2, configs = {"retention.ms" = "30d"}', "3").replace('"read", ', "")
    file.write_text(changed)
    monkeypatch.setenv("ADMIN", "new secret")
    done = flyq("admin", "apply", file, "--yes")
    assert done.out.endswith(b"applied: 0 created, 3 changed, 1 deleted\n"), done.err
    log_in(monkeypatch, "admin", "new secret")
    assert flyq("admin", "apply", file).out == b"nothing to change\n"
    log_in(monkeypatch, "shop", "secret of shop")
    assert flyq("produce", "shop.orders", "x").code == 0
    assert "apply and export require a superuser" in flyq("admin", "apply", file).err


def test_export_recreates_a_pruned_cluster(flyq: Flyq, file: Path, tmp_path: Path) -> None:
    empty, full = tmp_path / "empty.toml", tmp_path / "full.json"
    assert flyq("admin", "export", empty).code == flyq("admin", "apply", file, "-y").code == 0
    assert flyq("admin", "export", full).code == 0
    assert flyq("admin", "apply", full).out == flyq("admin", "apply", empty).out == b"nothing to change\n"
    assert "no topics section" in flyq("admin", "apply", "-", "--prune", "topics", "-y", stdin=b"{}").err
    done = flyq("admin", "apply", empty, "--prune", "topics,users,acls", "--prune", "quotas,defaults", "-y")
    assert "shop.orders: 0 of 0 offsets to delete" in done.err
    assert flyq("admin", "export").out == empty.read_bytes()
    assert flyq("admin", "apply", "-", "-y", stdin=full.read_bytes()).code == 0
    assert flyq("admin", "export", "--format", "json").out == full.read_bytes()


def test_what_only_the_broker_can_check_is_checked_first(flyq: Flyq, file: Path) -> None:
    empty = flyq("admin", "export").out
    extra = 'topics.a.replication_factor = 3\ntopics.b.configs.partitioner = "x"\nquotas.default.groups = 1'
    file.write_text(FILE.replace('"read"', '"cluster_action"') + extra)
    done = flyq("admin", "apply", file, "-y")
    assert done.code == 2
    entries = [line.split(": ")[2] for line in done.err.splitlines()[:-1]]
    assert entries == ["topics.a", "topics.b", "acls entry 2 (User:shop)", "quotas.default"]
    file.write_text(FILE.replace("ADMIN", "misplaced1").replace('file = "shop"', 'file = "misplaced2"'))
    errors = flyq("admin", "apply", file, "-y").err
    assert "users.admin: the environment variable that password_env names is not set" in errors
    assert "users.shop: password_file names no accessible file" in errors
    assert "misplaced" not in errors
    assert flyq("admin", "export").out == empty


def test_a_denial_for_every_user_warns_the_caller(flyq: Flyq, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert flyq("admin", "apply", file, "-y").code == 0
    log_in(monkeypatch, "admin", "secret of admin")
    assert flyq("admin", "acls", "enforce", "on", "-y").code == 0
    file.write_text('acls = [{principal = "User:*", operations = ["read"], topics = ["*"], deny = true}]')
    assert "also applies to you" in flyq("admin", "apply", file, "--dry-run").err


def test_a_key_that_helm_may_have_dropped_deletes_nothing(flyq: Flyq) -> None:
    content = {
        "defaults": {"retention.ms": "14d"},
        "topics": {"audit": {}, "orders": {"configs": {"retention.ms": "365d"}}},
        "users": {"shop": {}},
        "quotas": {"default": {"bytes_in_per_second": "1MiB"}},
    }
    command = "admin", "apply", "-", "-y", f"--prune={','.join(content)}"
    maps = [f"--helm-map={section}" for section in content]
    assert flyq(*command, *maps, stdin=json.dumps(content).encode()).code == 0
    before = flyq("admin", "export").out
    dropped = {section: {} for section in content} | {"topics": {"orders": {}}}
    done = flyq(*command, *maps, stdin=json.dumps(dropped).encode())
    refused = {line.split(": ")[2] for line in done.err.splitlines() if "Helm may have dropped" in line}
    assert refused == {"defaults", "topic audit", "topic orders", "user shop", "quota default"}
    assert done.code == 2 and flyq("admin", "export").out == before
    done = flyq(*command, "--helm-map=defaults", stdin=json.dumps(content | {"topics": {}}).encode())
    assert done.out.endswith(b"2 deleted\n"), done.err


def test_pruning_spares_the_records_that_a_restore_kept(flyq: Flyq, file: Path, tmp_path: Path) -> None:
    assert flyq("admin", "apply", file, "-y").code == flyq("admin", "backup", "create", tmp_path / "backup").code == 0
    assert flyq("produce", "shop.orders", "only copy").code == 0
    assert flyq("admin", "backup", "restore", tmp_path / "backup", "--replace", "-y").code == 0
    done = flyq("admin", "apply", file, "--prune", "topics", "--prune-unmanaged", "-y")
    assert done.out == b"nothing to change\n"
    assert "is not pruned" in done.err


def test_a_topic_that_is_created_again_during_the_prompt_is_not_pruned(
    flyq: Flyq, address: str, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def recreate(question: str, *, yes: bool) -> None:
        for arguments in ("delete", "extra", "-y"), ("create", "extra"):
            subprocess.run([sys.executable, "-m", "flyq", "admin", "topics", *arguments, "-b", address], check=True)

    assert flyq("admin", "topics", "create", "extra").code == 0
    before = flyq("admin", "export").out
    monkeypatch.setattr("flyq.cli.admin.apply.command.confirm", recreate)
    assert (
        "the cluster changed after the preview"
        in flyq("admin", "apply", file, "--prune=topics", "--prune-unmanaged").err
    )
    assert flyq("admin", "export").out == before


def test_pruning_deletes_only_what_was_applied(flyq: Flyq) -> None:
    def prune(topics: str, *options: str) -> list[str]:
        done = flyq("admin", "apply", "-", "--prune=topics", "-y", *options, stdin=f"topics: {{{topics}}}".encode())
        assert done.code == 0, done.err
        return list(json.loads(flyq("admin", "export", "--format=json").out)["topics"])

    for name in "_connect", "adopted":
        assert flyq("admin", "topics", "create", name).code == 0
    assert prune("_connect", "--dry-run") == prune("adopted") == ["_connect", "adopted"]
    assert prune("created, recreated") == ["_connect", "created", "recreated"]
    assert flyq("admin", "topics", "delete", "recreated", "-y").code == 0
    assert flyq("admin", "topics", "create", "recreated").code == 0
    assert prune("") == ["_connect", "recreated"]
    assert prune("", "--prune-unmanaged") == []


def test_a_restarted_cluster_remembers_what_was_applied(flyq: Flyq, tmp_path: Path) -> None:
    def apply(address: str, topics: str) -> str:
        done = flyq(
            "admin", "apply", "-", "--prune=topics", "-y", "-b", address, stdin=f"topics: {{{topics}}}".encode()
        )
        assert done.code == 0, done.err
        return done.out.decode()

    data = "--data-dir", str(tmp_path / "data")
    with dev_broker(*data) as address:
        apply(address, "a")
    with dev_broker(*data) as address:
        assert "- topic a" in apply(address, "")


def test_a_file_prunes_only_the_entries_of_its_owner(flyq: Flyq) -> None:
    def prune(owner: str, topics: str) -> list[str]:
        text = f"topics: {{{topics}}}\n" + (owner and f"owner: {owner}")
        done = flyq("admin", "apply", "-", "--prune=topics", "-y", stdin=text.encode())
        assert done.code == 0, done.err
        return list(json.loads(flyq("admin", "export", "--format=json").out)["topics"])

    assert prune("", "a, moved") == ["a", "moved"]
    assert prune("shop", "b, moved") == ["a", "b", "moved"]
    assert prune("", "") == prune("billing", "") == ["b", "moved"]
    assert prune("shop", "") == []
    assert "owner must be a name" in flyq("admin", "apply", "-", stdin=b"owner:\ntopics: {}").err
