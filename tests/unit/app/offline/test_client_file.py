"""Changes to client.toml keep what the operator wrote."""

from __future__ import annotations

from pathlib import Path

import pytest

from flyq.app.offline.client_file import ClientFile
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError

NEW = 'bootstrap_servers = "proxy:1,b:2"'


def update(directory: Path) -> None:
    client = ClientFile(OsFileSystem(), str(directory))
    client.list_servers(["b:2"], former=["a:1"])
    client.write()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('[client]\nbootstrap_servers = "a:1, proxy:1"  # why\nuser = "u"', f'[client]\n{NEW}  # why\nuser = "u"'),
        ("# é\r\n[client]\r\nbootstrap_servers = 'proxy:1'\r\n", f"# é\r\n[client]\r\n{NEW}\r\n"),
        ('client.bootstrap_servers = """proxy:1"""', f"client.{NEW}"),
        ('client = { bootstrap_servers = ["proxy:1"], tls = true }', f"client = {{ {NEW}, tls = true }}"),
        ('[client]\nbootstrap_servers = [\n  "proxy:1",  # a "]"\n  "a:1",\n]\n', f'[client]\n# a "]"\n{NEW}\n'),
        (
            '[client]\n# bootstrap_servers = "old:1"\nbootstrap_servers = "proxy:1"',
            f'[client]\n# bootstrap_servers = "old:1"\n{NEW}',
        ),
        ("[client] # c\n[log]\nretention_ms = 1", '[client] # c\nbootstrap_servers = "b:2"\n[log]\nretention_ms = 1\n'),
        ("# empty", '# empty\n[client]\nbootstrap_servers = "b:2"\n'),
        ("[client]\nbootstrap_servers = [ 'b:2' ]", "[client]\nbootstrap_servers = [ 'b:2' ]"),
    ],
)
def test_only_the_value_changes(tmp_path: Path, before: str, after: str) -> None:
    (tmp_path / "client.toml").write_bytes(before.encode())
    update(tmp_path)
    assert (tmp_path / "client.toml").read_bytes() == after.encode()


def test_the_mode_and_a_symbolic_link_stay(tmp_path: Path) -> None:
    (target := tmp_path / "elsewhere").write_text('[client]\nbootstrap_servers = "proxy:1"')
    target.chmod(0o640)
    (tmp_path / "client.toml").symlink_to(target)
    update(tmp_path)
    assert (target.read_text(), target.stat().st_mode & 0o777) == (f"[client]\n{NEW}", 0o640)


def test_a_form_that_cannot_be_edited_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "client.toml").write_text("client = { tls = true }")
    with pytest.raises(ConfigError, match="cannot be set"):
        update(tmp_path)
    assert (tmp_path / "client.toml").read_text() == "client = { tls = true }"
