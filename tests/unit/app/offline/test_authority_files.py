"""The files of a CA replacement, with steps interrupted and repeated."""

from __future__ import annotations

import contextlib
import datetime
import itertools
from pathlib import Path

import pytest

from flyq.app.offline import authority_files
from flyq.app.offline.authority_files import read_authority_files, write_step
from flyq.app.peers import describe_certificate
from flyq.host.temporary import UnflushedFileSystem
from flyq.model.errors import UsageError
from flyq.security.tls.certificates import create_authority, host_names, is_key_of, issue_node, subjects
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTlsFiles, load_peer_tls, verify_handshake
from flyq.security.tls.replacement import Authority, Step, reason_behind, take_step

FS, NOW, NODE = UnflushedFileSystem(), datetime.datetime.now(datetime.UTC), Identity("c", 1)
OLD, OTHER = create_authority("c", NOW), create_authority("company", NOW)
PAIR = issue_node(OLD, NODE, NOW, ["one.test"])


def take(directory: Path, step: Step, now: datetime.datetime = NOW) -> Authority:
    before, brokers = read_authority_files(FS, str(directory)), {NODE: [describe_certificate("peer", PAIR[0])]}
    write_step(FS, str(directory), before, take_step(before, step, "c", now), brokers, now)
    return read_authority_files(FS, str(directory))


@pytest.mark.parametrize("writes", range(8))
def test_an_interrupted_step_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes: int) -> None:
    (tmp_path / "1").mkdir()
    files = {"authority.pem": OLD.certificate, "1/node.pem": PAIR.certificate, "1/node.key": PAIR.key}
    for name, content in (files | {"1/client-authority.pem": OTHER.certificate + OLD.certificate}).items():
        (tmp_path / name).write_bytes(content.replace(b"\n", b"\r\n").rstrip())
    write = authority_files._write

    def interrupted(*arguments: object) -> None:
        if next(count) == writes:
            raise KeyboardInterrupt
        write(*arguments)

    for step in ("trust", "switch", "finish"):
        count = itertools.count()
        with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
            patch.setattr(authority_files, "_write", interrupted)
            take(tmp_path, step)
        take(tmp_path, step)
        paths = (f"{tmp_path}/1/{name}" for name in ("authority.pem", "node.pem", "node.key"))
        verify_handshake(load_peer_tls(PeerTlsFiles(*paths)))
    new = read_authority_files(FS, str(tmp_path))
    [subject] = subjects(new.trusted)
    assert subject != "CN=FlyQ c" and is_key_of(new.issuer) and not new.pending
    assert (tmp_path / "authority.key").stat().st_mode & 0o777 == 0o600
    assert subjects((tmp_path / "1/client-authority.pem").read_bytes()) == ["CN=FlyQ company", subject]
    assert host_names((tmp_path / "1/node.pem").read_bytes()) == {"one.test"}


def test_a_new_ca_whose_key_was_lost_is_exchanged() -> None:
    lost = take_step(Authority(*OLD), "trust", "c", NOW).without_keys()
    with pytest.raises(UsageError, match="run `trust` again"):
        take_step(lost, "switch", "c", NOW)
    again = take_step(lost, "trust", "c", NOW)
    assert tuple(subjects(again.trusted)) == again.old_and_new != lost.old_and_new


def test_only_listeners_that_use_the_old_ca_delay_a_step() -> None:
    switched = take_step(take_step(Authority(*OLD), "trust", "c", NOW), "switch", "c", NOW)
    public = issue_node(OTHER, NODE, NOW).certificate
    assert not reason_behind(switched, [describe_certificate("client", public, OTHER.certificate)])
    assert "client_authority" in reason_behind(switched, [describe_certificate("client", public, OLD.certificate)])
    assert "client-outside" in reason_behind(switched, [describe_certificate("client-outside", PAIR.certificate)])


def test_only_the_new_ca_remains_if_the_record_of_the_replacement_is_removed(tmp_path: Path) -> None:
    (tmp_path / "1").mkdir()
    bundles = [tmp_path / name for name in ("authority.pem", "1/authority.pem", "1/client-authority.pem")]
    for path in bundles:
        path.write_bytes(OLD.certificate)
    for now in (NOW, NOW + datetime.timedelta(minutes=1)):
        take(tmp_path, "trust", now)
        (tmp_path / "replacement.key").unlink()
        with pytest.raises(UsageError, match="run `trust` again"):
            take(tmp_path, "switch")
        _, new = take(tmp_path, "trust", now).old_and_new
        take(tmp_path, "switch")
        (tmp_path / "replacement.key").unlink()
        assert is_key_of(take(tmp_path, "finish").issuer)
        assert [subjects(path.read_bytes()) for path in bundles] == [[new]] * 3


def test_the_key_of_a_ca_with_other_uses_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "authority.pem").write_bytes(OTHER.certificate)
    (tmp_path / "company.key").write_bytes(OTHER.key)
    (tmp_path / "authority.key").symlink_to("company.key")
    take(tmp_path, "trust")
    with pytest.raises(UsageError, match="move that file"):
        take(tmp_path, "switch")
    (tmp_path / "authority.key").unlink()
    assert is_key_of(take(tmp_path, "switch").issuer) and (tmp_path / "company.key").read_bytes() == OTHER.key
