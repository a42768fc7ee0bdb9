"""Read common CSV dialects, and escape cells that a spreadsheet would treat as formulas."""

from __future__ import annotations

import contextlib
import csv
import io
import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from itertools import islice, zip_longest

from flyq.cli.common.output import note
from flyq.model.errors import UsageError
from flyq.model.inputs.escapes import escaped
from flyq.model.reports.limits import abbreviate

_DELIMITERS = ",;\t|"
_MAX_TITLE_ROWS = 20
# A spreadsheet may split at semicolons instead of commas, so a formula can also start after one.
_UNSAFE = re.compile(r"\A[-=+@' ]| \Z|;")


def escape_cell(text: str) -> str:
    """Escape, as `\\xNN`, each character that could start a formula or be mistaken for padding.

    `text` must contain only printable characters.
    """
    return _UNSAFE.sub(lambda match: escaped(match[0]), text)


def read_table(text: str, columns: Sequence[str], required: Sequence[str]) -> Iterator[tuple[int, dict[str, str]]]:
    """Read a table, skipping a title above the header, `#` comments, empty rows and empty unnamed columns.

    Args:
        text: The decoded file.
        columns: The column names in lower case. The header may have them in any order and case. Other columns are
            ignored with a warning, but a name that looks like a misspelling of a missing column is an error.
        required: The columns that must be present, in the order in which a file without a header has them. The last
            of these columns must hold numbers, so that a data row can be distinguished from a header.

    Yields:
        The line number and the untrimmed cells of each row, by column name.

    Raises:
        UsageError: The header or a row is invalid.
    """
    delimiter, header_line, names = _detect_layout(text, columns, required)
    if ignored := [name[:100] for name in names if name and name not in columns]:
        note(f"flyq: warning: ignoring the column{'s' * (len(ignored) > 1)} {abbreviate([*map(repr, ignored)], 10)}")
    for line, cells in _rows(text, delimiter):
        if line <= header_line or _column_names(cells) == names:
            continue
        pairs = list(zip_longest(names, cells))
        # Reject a row that lacks a cell for one of `columns`, or has a value in a column without a name.
        if any((cell is None and name in columns) if name else cell and cell.strip() for name, cell in pairs):
            raise UsageError(
                f"line {line} of the file has the wrong number of values for {','.join(filter(None, names))}"
            )
        yield line, {name: cell for name, cell in pairs if name in columns}


def whole_number(cell: str, column: str) -> int:
    """Parse a cell as an integer.

    Raises `UsageError` for `5.000`, which may mean 5 or 5000, and for `1.2E+11`, which has lost digits.
    """
    match = re.fullmatch(r"\+?([0-9]{1,19})(?:[.,]00?)?", cell.strip())
    if match is None:
        raise UsageError(f"{column} is {cell[:40]!r}; write digits only, without a sign, separators or an exponent")
    return int(match[1])


def _detect_layout(text: str, columns: Sequence[str], required: Sequence[str]) -> tuple[str, int, list[str]]:
    """Detect the delimiter, the header's line number (0 if there is none) and the column names."""
    expected = f"expected a CSV header with the columns {','.join(columns)}"
    for delimiter in _DELIMITERS:
        for index, (line, names) in enumerate(_first_rows(text, delimiter)):
            non_empty = list(filter(None, names))
            if set(non_empty) >= set(required):
                _check_header(non_empty, columns, expected)
                return delimiter, line, names
            if index == 0 and len(non_empty) == len(required) and non_empty[-1][0].isdigit():
                return delimiter, 0, list(required)
            if len(non_empty) >= len(required):
                break  # this row holds data, so it must not be skipped as a title
    first = text[:200].partition("\n")[0].strip()
    raise UsageError(f"{expected}, or rows of {','.join(required)}; found {first!r}")


def _check_header(names: list[str], columns: Sequence[str], expected: str) -> None:
    """Reject a repeated column, and an unknown column that looks like a misspelling of a missing one."""
    for column in columns:
        if names.count(column) > 1:
            raise UsageError(f"{expected}; the column {column!r} is repeated")
        if column in names:
            continue
        for name in (name[:100] for name in names if name not in columns):
            if column in name or get_close_matches(name, [column], cutoff=0.65):
                raise UsageError(f"{expected}; the column {name!r} is unknown: rename it to {column!r} or remove it")


def _first_rows(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    with contextlib.suppress(UsageError):  # quoted cells are invalid with the wrong delimiter
        for line, cells in islice(_rows(text, delimiter), _MAX_TITLE_ROWS):
            yield line, _column_names(cells)


def _column_names(cells: Sequence[str]) -> list[str]:
    return [cell.strip().lower() for cell in cells]


def _rows(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True)
    try:
        for cells in reader:
            non_empty = [cell for cell in cells if cell.strip()]
            if len(non_empty) > 1 or (non_empty and not non_empty[0].startswith("#")):
                yield reader.line_num, cells
    except csv.Error as error:
        raise UsageError(f"line {reader.line_num} of the file is not valid CSV: {error}") from None
