"""The files of a CA replacement, with steps interrupted and repeated."""

from __future__ import annotations

import contextlib
import datetime
import itertools
from pathlib import Path

import pytest

from flyq.app import authority_files
from flyq.app.authority_files import read_authority_files, write_step
from flyq.app.peers import describe_certificate
from flyq.host.temporary import UnflushedFileSystem
from flyq.model.errors import UsageError
from flyq.model.messages.broker import CertificateInfo
from flyq.security.tls.certificates import create_authority, host_names, is_key_of, issue_node, subjects
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTlsFiles, load_peer_tls, verify_handshake
from flyq.security.tls.replacement import Authority, Step, reason_behind, take_step

FS, NOW, NODE = UnflushedFileSystem(), datetime.datetime.now(datetime.UTC), Identity("c", 1)
OLD, OTHER = create_authority("c", NOW), create_authority("company", NOW)
PAIR = issue_node(OLD, NODE, NOW, ["one.test"])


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

    def take(step: Step) -> None:
        before, brokers = read_authority_files(FS, str(tmp_path)), {NODE: [describe_certificate("peer", PAIR[0])]}
        write_step(FS, str(tmp_path), before, take_step(before, step, "c", NOW), brokers, NOW)

    for step in ("trust", "switch", "finish"):
        count = itertools.count()
        with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
            patch.setattr(authority_files, "_write", interrupted)
            take(step)
        take(step)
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
    assert "upgraded" in reason_behind(Authority(*OLD), [CertificateInfo("peer", "CN=node-1", 0)])
