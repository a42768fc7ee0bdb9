"""Searches and edits `.proto` text that protoc would refuse. It needs none of the `schema` extra's libraries."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator

Edit = tuple[int, int, str]
"""The start and end of a part of a text, and its replacement."""

_NOT_CODE = re.compile(r"""//[^\r\n]*|/\*.*?(?:\*/|\Z)|"(?>\\.|[^"\\\n])*+"?|'(?>\\.|[^'\\\n])*+'?""", re.DOTALL)
_IMPORT = re.compile(r'\bimport\s*+(?:(?:public|weak)\s*+)?"(_*+)"\s*+;')
_CUSTOM_OPTION = re.compile(r"(\boption|[\[,])\s*+\(")
_PUNCTUATION = re.compile(r"[\[\]{},;]")
_EMPTY_OPTIONS = re.compile(r"\[\s*+\]")
_FIRST_COMMA = re.compile(r"(?<=\[)\s*+,")


def code_of(text: str) -> str:
    """Return a text of the same length, in which comments are spaces and each string is underscores in quotes."""
    return _NOT_CODE.sub(lambda part: " " * len(part[0]) if part[0][0] == "/" else _blank_string(part[0]), text)


def _blank_string(string: str) -> str:
    return f'"{"_" * (len(string) - 2)}"'[: len(string)]


def edited(text: str, edits: Iterable[Edit]) -> str:
    """Apply edits that are in order and do not overlap. Lines keep their numbers."""
    parts, position = [], 0
    for start, end, replacement in edits:
        parts += [text[position:start], replacement, "\n" * (text.count("\n", start, end) - replacement.count("\n"))]
        position = end
    return "".join(parts) + text[position:]


def without_custom_options(text: str, available: Container[str]) -> str:
    """Remove the custom options, and the imports that are not `available`. No option changes how a record is read."""
    imports = _IMPORT.finditer(code_of(text))
    text = edited(text, ((*each.span(), "") for each in imports if text[slice(*each.span(1))] not in available))
    text = edited(text, _custom_options(code_of(text)))
    for leftover in (_FIRST_COMMA, _EMPTY_OPTIONS):
        text = edited(text, ((*each.span(), "") for each in leftover.finditer(code_of(text))))
    return text


def _custom_options(code: str) -> Iterator[Edit]:
    end = 0
    while option := _CUSTOM_OPTION.search(code, end):
        end = _end_of_option(code, option.end())
        start = option.start() + (option[1] == "[")
        yield start, end + (option[1] == "option"), ""


def _end_of_option(code: str, start: int) -> int:
    depth = 0
    for mark in _PUNCTUATION.finditer(code, start):
        if mark[0] in "[{":
            depth += 1
        elif depth == 0:
            return mark.start()
        elif mark[0] in "]}":
            depth -= 1
    return len(code)
