"""Parse the fields of `index.secondary`: `key`, `header:NAME`, `json:a.b.c` and `cbor:a.b`."""

from __future__ import annotations

from typing import NamedTuple

from flyq.model.errors import ConfigError

MAX_INDEX_FIELDS = 16
"""Fields of a topic: each costs its share of the work for every record."""
MAX_FIELD_TEXT = 200
"""Bytes of a field's text."""
MAX_PATH_DEPTH = 16
"""Names in a path."""

KEY, HEADER, JSON, CBOR = "key", "header", "json", "cbor"


class IndexField(NamedTuple):
    """One field: its kind, and the header's name or the names on the way into the document."""

    kind: str
    path: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The field as configuration and requests name it."""
        return self.kind if not self.path else f"{self.kind}:{'.'.join(self.path)}"


def parse_index_field(text: str) -> IndexField:
    """The field that `text` names. Raises `ConfigError`."""
    text = text.strip()
    if len(text.encode(errors="replace")) > MAX_FIELD_TEXT or not text.isprintable() or "," in text:
        raise ConfigError(f"{text[:100]!r} is not a field: at most {MAX_FIELD_TEXT} printable bytes, without commas")
    kind, colon, rest = text.partition(":")
    if text == KEY:
        return IndexField(KEY)
    if colon and kind == HEADER and rest:
        return IndexField(HEADER, (rest,))
    if colon and kind in (JSON, CBOR):
        path = tuple(rest.split("."))
        if all(path) and len(path) <= MAX_PATH_DEPTH:
            return IndexField(kind, path)
        raise ConfigError(f"{text!r}: a path must have 1 to {MAX_PATH_DEPTH} dot-separated names, such as json:user.id")
    raise ConfigError(f"{text!r} is not a field; fields are key, header:NAME, json:PATH and cbor:PATH")


def index_fields(text: str) -> tuple[IndexField, ...]:
    """The fields of a list with commas. Raises `ConfigError`."""
    found: list[IndexField] = []
    for part in text.split(","):
        if not part.strip():
            continue
        field = parse_index_field(part)
        if field in found:
            raise ConfigError(f"names {field.text} twice")
        found.append(field)
    if len(found) > MAX_INDEX_FIELDS:
        raise ConfigError(f"names {len(found)} fields; {MAX_INDEX_FIELDS} are allowed")
    return tuple(found)


def canonical_index_fields(text: str) -> str:
    """The list in one form, in the order given. Raises `ConfigError`."""
    return ",".join(field.text for field in index_fields(text))
