"""The layout of a table that is not printed to a terminal."""

from flyq.cli.common.output import Column, emit_table

COLUMNS = [Column("NAME", "name"), Column("SIZE", "size", number=True)]


def test_cells_are_aligned_and_not_interpreted(capsys):
    emit_table([{"name": "[bold]:smile:", "size": 12345}, {"name": "日本語", "size": 1}], COLUMNS)
    assert capsys.readouterr().out.splitlines() == [
        "NAME            SIZE",
        "[bold]:smile:  12345",
        "日本語             1",
    ]


def test_a_long_row_stays_on_one_line(capsys):
    emit_table([{"name": "a " * 500 + "z", "size": 1}], COLUMNS)
    assert capsys.readouterr().out.splitlines()[1:] == ["a " * 500 + "z     1"]
