"""Tables for people, JSON for programs."""

from __future__ import annotations

import io
import json
from random import Random

import pytest
from rich.console import Console

from flyq.cli.common.output import Column, emit, format_cell, make_table, note
from flyq.model.units import number_list

COLUMNS = (
    Column("NAME", "name"),
    Column("COUNT", "count", lambda n: f"{n:,}", number=True),
    Column("ON", "on", lambda on: "yes" if on else "no"),
)


def test_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"name": "a", "count": 1234, "on": True}, {"name": "[red]b[/red]", "count": None, "on": False}]
    emit("table", {}, rows, COLUMNS)
    assert [line.split() for line in capsys.readouterr().out.splitlines()] == [
        ["NAME", "COUNT", "ON"],
        ["a", "1,234", "yes"],
        ["[red]b[/red]", "-", "no"],
    ]


def test_a_piped_table_is_never_folded(capsys: pytest.CaptureFixture[str]) -> None:
    emit("table", {}, [{"name": "x" * 500, "count": 1, "on": True}], COLUMNS)
    assert "x" * 500 in capsys.readouterr().out


def laid_out_by_rich(rows, width):
    file = io.StringIO()
    Console(file=file, width=width).print(make_table(rows, COLUMNS))
    return file.getvalue()


@pytest.mark.parametrize("seed", range(20))
def test_a_piped_table_has_the_layout_of_rich(capsys, seed):
    rng = Random(seed)
    words = ["a", "long-name", "two words", "é", "e\u0301", "注文", "📦", "[b]", "\x1b\n", ""]
    rows = [
        {"name": "".join(rng.choices(words, k=3)), "count": rng.choice([None, 0, 10**9]), "on": rng.random() < 0.5}
        for _ in range(seed % 5)
    ]
    emit("table", {}, rows, COLUMNS)
    assert capsys.readouterr().out == laid_out_by_rich(rows, 1000)


@pytest.mark.parametrize(("width", "line_count"), [(41, 3), (42, 2)])
def test_a_terminal_gets_a_bold_header_and_wraps_only_if_it_must(capsys, monkeypatch, width, line_count):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "xterm")
    emit("table", {}, [{"name": "x" * 30, "count": 1, "on": True}], COLUMNS)
    header, *lines = capsys.readouterr().out.splitlines()
    assert header.startswith("\x1b[1mNAME") and header.endswith("\x1b[0m")
    assert [len(line) for line in lines] == [width] * (line_count - 1)


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    emit("json", {"rows": [{"name": "ä"}]}, [], COLUMNS)
    assert json.loads(capsys.readouterr().out) == {"rows": [{"name": "ä"}]}


def test_remote_text_cannot_control_the_terminal() -> None:
    assert format_cell("a\x1b[31mb\nc", str) == "a?[31mb?c"
    assert format_cell(None, str) == "-"


def test_json_on_a_terminal_is_equivalent_and_escaped(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    document = {"rows": [{"name": "ä\x1b\x9b31m\x7f\u202e"}]}
    emit("json", document, [], COLUMNS)
    piped = capsys.readouterr().out
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    emit("json", document, [], COLUMNS)
    shown = capsys.readouterr().out
    assert json.loads(shown) == json.loads(piped) == document
    assert "\x9b" in piped
    assert all(character.isprintable() or character == "\n" for character in shown)


def test_lists_of_numbers() -> None:
    assert number_list([1, 2]) == "1,2"
    assert number_list([]) == "-"


def test_control_characters_in_notes_reach_no_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    """What a broker, or another user's input, brings into a message; lines stay lines."""
    note("flyq: warning: \x1b]0;owned\x07\u202ename\n  next\tline")
    assert capsys.readouterr().err == "flyq: warning: ?]0;owned??name\n  next\tline\n"
