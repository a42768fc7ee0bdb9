"""Changes to client.toml keep what the operator wrote."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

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
        ('client.user = "u"\n[log]', 'client.bootstrap_servers = "b:2"\nclient.user = "u"\n[log]'),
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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_and_its_encoding_stay(tmp_path: Path, encoding: str) -> None:
    start = "\ufeff# é\n[client]\n"
    (tmp_path / "client.toml").write_bytes(f"{start}bootstrap_servers = 'proxy:1'".encode(encoding))
    update(tmp_path)
    assert (tmp_path / "client.toml").read_bytes() == (start + NEW).encode(encoding)


@pytest.mark.parametrize("spelling", ["{}", "{}:7171", "flyq://{}:7171/"])
def test_an_address_is_recognized_in_any_spelling(tmp_path: Path, spelling: str) -> None:
    old, kept = spelling.format("Old"), spelling.format("Kept")
    (tmp_path / "client.toml").write_text(f'client.bootstrap_servers = "{old},{kept},old:1,ssl://old"')
    client = ClientFile(OsFileSystem(), str(tmp_path))
    assert client.lists_any(["old:7171"])
    client.list_servers(["kept:7171"], former=["old:7171"])
    assert client.servers == [kept, "old:1", "ssl://old"]
    assert not client.lists_any(["old:7171"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("client = { tls = true }", "cannot be set"),
        ('[client]\nbootstrap-servers = "a:1"', "unknown setting"),
        ('[client.production]\nbootstrap_servers = "a:1"', "unknown setting"),
    ],
)
def test_a_file_that_is_invalid_or_cannot_be_edited_is_left_alone(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "client.toml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        update(tmp_path)
    assert (tmp_path / "client.toml").read_text() == text


LOOKALIKES = ['bootstrap_servers = "a:1"', "bootstrap_servers = [", "[client]", "]", "#", '"""', '"', "\\", "é", " "]
lookalikes = st.lists(st.sampled_from(LOOKALIKES), max_size=4).map("".join)
LAYOUTS = [
    "#{0}\n[client]\nuser = '{1}'\n  bootstrap_servers={value} #{2}\nclient_id = '{3}'\n",
    "[ 'client' ] #{0}\n#{1}\n\"bootstrap_servers\"\t= {value}\n[broker]\ndata_dir = '/{2}' #{3}",
    "client.user = '{0}' #{1}\nclient . 'bootstrap_servers' = {value}\n\n#{2}{3}",
    "#{0}\nclient = {{ user = '{1}', bootstrap_servers = {value}, client_id = '{2}' }} #{3}\n",
]
VALUES = ['"a:1,proxy:1"', "'proxy:1'", "'''\nproxy:1'''", '"\\u0070roxy:1"', "[\n 'a:1',\n \"proxy:1\",\n]"]


@settings(max_examples=50)
@given(
    layout=st.sampled_from(LAYOUTS),
    value=st.sampled_from(VALUES),
    texts=st.lists(lookalikes, min_size=4, max_size=4),
    mark=st.sampled_from(["", "\ufeff"]),
    newline=st.sampled_from(["\n", "\r\n"]),
)
@pytest.mark.slow
def test_no_byte_outside_the_value_changes(
    tmp_path_factory: pytest.TempPathFactory, layout: str, value: str, texts: list[str], mark: str, newline: str
) -> None:
    def content(servers: str) -> bytes:
        return (mark + layout.format(*texts, value=servers)).replace("\n", newline).encode()

    (path := tmp_path_factory.mktemp("edit") / "client.toml").write_bytes(content(value))
    update(path.parent)
    assert path.read_bytes() == content('"proxy:1,b:2"')
    assert tomllib.loads(path.read_text("utf-8-sig"))["client"]["bootstrap_servers"] == "proxy:1,b:2"
