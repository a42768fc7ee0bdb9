"""`flyq admin audit` on files that a broker has written."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from flyq.cli.root import run
from flyq.host.os_filesystem import OsFileSystem
from flyq.security.audit.files import AuditLog
from flyq.security.audit.log import CHANGE, DENIED, LOGIN, Event


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    log = AuditLog(OsFileSystem(), str(tmp_path), iter(range(1_000_000_000_000, 2_000_000_000_000, 1000)).__next__)
    log.note(Event(LOGIN, "ann", "10.0.0.1:5", outcome="refused"))
    log.note(Event(CHANGE, "User:ann", "10.0.0.1:5", "alter acls + allow User:bob read on topic *"))
    log.note(Event(DENIED, "User:bob", "10.0.0.2:6", "produce"))
    log.stop()
    return tmp_path


def test_list(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["admin", "audit", "list", str(directory)]) == 0
    shown = capsys.readouterr().out
    assert "2001-09-09T01:46:40.000Z" in shown
    assert "alter acls + allow User:bob read on topic *" in shown
    assert run(["admin", "audit", "list", str(directory), "--who", "ann", "--event", "change", "--format", "json"]) == 0
    (event,) = json.loads(capsys.readouterr().out)["events"]
    assert (event["n"], event["remote"], event["outcome"]) == (2, "10.0.0.1:5", "done")


def test_a_long_unknown_user_name_does_not_displace_other_columns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = AuditLog(OsFileSystem(), str(tmp_path), lambda: 1_000_000_000_000)
    log.note(Event(LOGIN, "x" * 5_000, "10.0.0.1:5", outcome="refused"))
    log.stop()
    assert run(["admin", "audit", "list", str(tmp_path)]) == 0
    assert max(map(len, capsys.readouterr().out.splitlines())) < 300
    assert run(["admin", "audit", "list", str(tmp_path), "--format", "json"]) == 0
    assert "x" * 1_000 in capsys.readouterr().out


def test_verify(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["admin", "audit", "verify", str(directory), "--format", "json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["first"], found["last"], found["healthy"]) == (1, 4, True)
    assert run(["admin", "audit", "verify", str(directory), "--head", found["head"]]) == 0
    (file,) = (directory / "audit").iterdir()
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(lines[:3]))
    assert run(["admin", "audit", "verify", str(directory)]) == 0
    assert run(["admin", "audit", "verify", str(directory), "--head", found["head"]]) == 10
    file.write_text("".join(lines).replace("User:bob read", "User:eve read"))
    capsys.readouterr()
    assert run(["admin", "audit", "verify", str(directory)]) == 10
    assert "line 3: the content before line 3 was changed" in capsys.readouterr().out
    file.write_text("")
    assert run(["admin", "audit", "verify", str(directory)]) == 10
    assert f"{directory}/audit, line 0: the log is empty" in capsys.readouterr().out


def test_a_directory_without_an_audit_log(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for verb in ("list", "verify"):
        assert run(["admin", "audit", verb, str(tmp_path)]) == 2
        assert "has no readable audit log" in capsys.readouterr().err


def test_previous_values_need_the_wide_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = AuditLog(OsFileSystem(), str(tmp_path), lambda: 1_000_000_000_000)
    log.note(Event(CHANGE, about="alter topics t (retention.ms=30)", previous="t: retention.ms=-1"))
    log.stop()
    for options in [], ["--wide"], ["--format", "json"]:
        assert run(["admin", "audit", "list", str(tmp_path), *options]) == 0
        assert ("t: retention.ms=-1" in capsys.readouterr().out) == bool(options)


def test_nothing_is_omitted_silently(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def listed(*options: str) -> tuple[int, str]:
        assert run(["admin", "audit", "list", str(tmp_path), "--event", "change", "--format", "json", *options]) == 0
        output = capsys.readouterr()
        return len(json.loads(output.out)["events"]), output.err

    log = AuditLog(OsFileSystem(), str(tmp_path), lambda: 1_000_000_000_000)
    for number in range(110):
        log.note(Event(CHANGE, about=f"alter group {number}"))
    log.stop()
    since = ("--since", "2001-01-01T00:00:00Z")
    assert listed(*since) == (110, "")
    assert "only the newest 100 of 110" in listed()[1]
    assert "only the newest 5 of 110" in listed(*since, "-n", "5")[1]
    (file,) = (tmp_path / "audit").iterdir()
    file.write_text(file.read_text().partition("\n")[2].replace('"stopped"', '"lost"') + "damaged\n")
    count, notes = listed(*since)
    assert count == 109
    assert "older files have been deleted" in notes and "could not write" in notes and "1 line(s) cannot" in notes
