"""Parses RE2's syntax. Captures and greediness are dropped, because they do not affect whether a whole name matches."""

from __future__ import annotations

import re
import sys

from flyq.model.regex import characters
from flyq.model.regex.automaton import (
    EDGE,
    NEWLINE,
    WORD,
    Alternation,
    Assertion,
    Character,
    Concatenation,
    Node,
    Repetition,
)
from flyq.model.regex.characters import CharacterTest

_MAX_REPETITIONS = 1_000
_REPETITION = r"(?:([*+?])|\{(0|[1-9][0-9]{0,8})(,(0|[1-9][0-9]{0,8})?)?\})\??"
_BOUNDS = {"*": (0, None), "+": (1, None), "?": (0, 1)}
_FLAGS = r"\(\?([imsU]*)(?:-([imsU]+))?"
_CONTROLS = dict(zip("afnrtv", "\a\f\n\r\t\v", strict=True))
_ASSERTIONS = {
    r"\A": Assertion(lambda before, after: before == EDGE),
    r"\z": Assertion(lambda before, after: after == EDGE),
    "^": Assertion(lambda before, after: before in (EDGE, NEWLINE)),
    "$": Assertion(lambda before, after: after in (EDGE, NEWLINE)),
    r"\b": Assertion(lambda before, after: (before == WORD) != (after == WORD)),
    r"\B": Assertion(lambda before, after: (before == WORD) == (after == WORD)),
}
_SINGLE_LINE = {"^": r"\A", "$": r"\z"}


class Parser:
    """Parses one pattern."""

    def __init__(self, pattern: str) -> None:
        self._text, self._at = pattern, 0
        self._flags: frozenset[str] = frozenset()

    def parse(self) -> Node:
        """Return the syntax tree. Raises `ValueError`, or `RecursionError` for hundreds of nested groups."""
        tree = self._alternation()
        if self._at < len(self._text):
            raise self._error("unexpected )")
        return tree

    def _error(self, problem: str) -> ValueError:
        return ValueError(f"{problem} at position {self._at}")

    def _take(self, token: str) -> re.Match[str] | None:
        if match := re.compile(token).match(self._text, self._at):
            self._at = match.end()
        return match

    def _alternation(self) -> Node:
        items: list[Node] = []
        branches: list[Node] = [Concatenation(items)]
        while not self._take(r"(?=\))|\Z"):
            if match := self._take(r"([\w-]+)") or self._take(r"(?s)\\Q(.*?)(?:\\E|\Z)"):
                items += map(self._literal, match[1])
            elif self._take(r"\|"):
                branches.append(Concatenation(items := []))
            elif match := self._take(_REPETITION):
                if not items or self._take(_REPETITION):
                    raise self._error("nothing to repeat")
                items[-1] = Repetition(items[-1], *self._bounds(match))
            elif match := self._take(_FLAGS + r"\)"):
                self._set_flags(match)
            else:
                items.append(self._group() if self._text[self._at] == "(" else self._atom())
        if len(branches) > 1:
            return Alternation(branches)
        return items[0] if len(items) == 1 else branches[0]

    def _bounds(self, match: re.Match[str]) -> tuple[int, int | None]:
        if match[1]:
            return _BOUNDS[match[1]]
        least, most = int(match[2]), int(match[4] or match[2])
        if not least <= most <= _MAX_REPETITIONS:
            raise self._error("invalid repetition size")
        return least, None if match[3] == "," else most

    def _set_flags(self, match: re.Match[str]) -> None:
        self._flags = self._flags.union(match[1]).difference(match[2] or "")

    def _group(self) -> Node:
        outer = self._flags
        if match := self._take(_FLAGS + ":"):
            self._set_flags(match)
        elif not self._take(r"\(\?P?<\w+>|\((?!\?)"):
            raise self._error("unsupported kind of group")
        tree = self._alternation()
        if not self._take(r"\)"):
            raise self._error("missing )")
        self._flags = outer
        return tree

    def _atom(self) -> Node:
        if match := self._take(r"[$^]|\\[AzbB]"):
            return _ASSERTIONS[match[0] if "m" in self._flags else _SINGLE_LINE.get(match[0], match[0])]
        if match := self._take(r"\.|\\C"):
            return Character("\n".__ne__ if match[0] == "." and "s" not in self._flags else lambda character: True)
        if match := self._take(r"\[(\^?)"):
            members = self._bracketed_class()
            return Character(characters.negated(members) if match[1] else members)
        return Character(test) if (test := self._escaped_class()) else self._literal(self._character())

    def _literal(self, character: str) -> Node:
        return Character(self._with_flags(character.__eq__))

    def _with_flags(self, test: CharacterTest, *, negate: bool = False) -> CharacterTest:
        test = characters.ignoring_case(test) if "i" in self._flags else test
        return characters.negated(test) if negate else test

    def _bracketed_class(self) -> CharacterTest:
        start, ranges = self._at, set[tuple[str, str]]()
        tests = [self._with_flags(lambda character: any(low <= character <= high for low, high in ranges))]
        while self._at == start or not self._take(r"\]"):
            if self._at == len(self._text):
                raise self._error("missing ]")
            if match := self._take(r"(?s)\[:(\^?)(.*?):\]"):
                if match[2] not in characters.POSIX_CLASSES:
                    raise self._error("unknown character class")
                members = characters.ascii_class(characters.POSIX_CLASSES[match[2]])
                tests.append(self._with_flags(members, negate=bool(match[1])))
            elif test := self._escaped_class():
                tests.append(test)
            else:
                low = self._character()
                high = self._character() if self._take(r"-(?=[^\]])") else low
                if high < low:
                    raise self._error("invalid character range")
                ranges.add((low, high))
        return lambda character: any(test(character) for test in tests)

    def _escaped_class(self) -> CharacterTest | None:
        if match := self._take(r"\\([dswDSW])"):
            test = characters.ascii_class(characters.PERL_CLASSES[match[1].lower()])
            return self._with_flags(test, negate=match[1].isupper())
        if match := self._take(r"\\([pP])(?:(\w)|\{(\^?)(\w+)\})"):
            test = characters.unicode_class(match[2] or match[4])
            return self._with_flags(test, negate=(match[1] == "P") != bool(match[3]))
        return None

    def _character(self) -> str:
        if match := self._take(r"[^\\]|\\(?![A-Za-z0-9])[\x00-\x7f]"):
            return match[0][-1]
        if match := self._take(r"\\([afnrtv])"):
            return _CONTROLS[match[1]]
        if match := self._take(r"\\([0-7]{2,3}|0)"):  # any other single digit would be a backreference
            return chr(int(match[1], 8))
        match = self._take(r"\\x(?:([0-9A-Fa-f]{2})|\{([0-9A-Fa-f]+)\})")
        if match and (code := int(match[1] or match[2], 16)) <= sys.maxunicode:
            return chr(code)
        raise self._error("invalid escape sequence")
