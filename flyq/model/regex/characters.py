"""The character classes of RE2, as predicates."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable

CharacterTest = Callable[[str], bool]

POSIX_CLASSES = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "ascii": r"\x00-\x7f",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r"\s",
    "upper": "A-Z",
    "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}
PERL_CLASSES = {"d": "0-9", "s": r"\t\n\f\r ", "w": r"\w"}
_CATEGORY = re.compile("C[cfos]?|L[lmotu]?|M[cen]?|N[dlo]?|P[cdefios]?|S[ckmo]?|Z[lps]?")
_SCRIPT = re.compile(
    "Arabic|Armenian|Bengali|Bopomofo|Cyrillic|Devanagari|Ethiopic|Georgian|Greek|Gujarati|Gurmukhi|Han|Hangul|Hebrew|"
    "Hiragana|Kannada|Katakana|Khmer|Lao|Latin|Malayalam|Mongolian|Myanmar|Oriya|Sinhala|Tamil|Telugu|Thai|Tibetan"
)


def ascii_class(members: str) -> CharacterTest:
    """Return the test for a value of `POSIX_CLASSES` or `PERL_CLASSES`."""
    match = re.compile(f"[{members}]", re.ASCII).match
    return lambda character: match(character) is not None


def unicode_class(name: str) -> CharacterTest:
    """Return the test for a general category or a widely used script. Raises `ValueError`."""
    if name == "Any":
        return lambda character: True
    if _CATEGORY.fullmatch(name):
        return lambda character: unicodedata.category(character).startswith(name)
    # Python has no table of scripts. These approximations are exact for ASCII, and so for every topic name.
    if name == "Common":
        return lambda character: unicodedata.category(character)[0] not in "LM"
    if _SCRIPT.fullmatch(name):
        prefix = "CJK " if name == "Han" else f"{name.upper()} "
        return lambda character: unicodedata.name(character, "").startswith(prefix)
    raise ValueError(f"unknown Unicode class: {name[:100]}")


def ignoring_case(test: CharacterTest) -> CharacterTest:
    """Return a test that also accepts the other cases of the characters that `test` accepts."""
    return lambda c: any(len(form) == 1 and test(form) for form in {c, c.lower(), c.upper(), c.casefold()})


def negated(test: CharacterTest) -> CharacterTest:
    return lambda character: not test(character)
