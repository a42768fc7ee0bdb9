"""Parse the record fields that the topic setting `index.secondary` lists.

A field is `key`, `header:NAME`, `json:a.b.c` or `cbor:a.b`.
"""

from __future__ import annotations

from typing import NamedTuple

from flyq.model.errors import ConfigError

MAX_INDEX_FIELDS = 16
"""The maximum number of indexed fields per topic. Each field adds indexing work for every record."""
MAX_FIELD_TEXT = 200
"""The maximum length in bytes of a field as it is written, such as `json:user.id`."""
MAX_PATH_DEPTH = 16
"""The maximum number of dot-separated names in a `json:` or `cbor:` path."""

KEY, HEADER, JSON, CBOR = "key", "header", "json", "cbor"


class IndexField(NamedTuple):
    """An indexed field. `path` holds the header name, or the nested keys within a JSON or CBOR record value."""

    kind: str
    path: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The field as it is written in configuration and requests."""
        return self.kind if not self.path else f"{self.kind}:{'.'.join(self.path)}"


def parse_index_field(text: str) -> IndexField:
    """Parse one field. Raises `ConfigError`."""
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
    """Parse a comma-separated list of fields.

    Raises `ConfigError`. Callers prefix its message, such as "names key twice", with the setting and its value.
    """
    fields: list[IndexField] = []
    for part in text.split(","):
        if not part.strip():
            continue
        field = parse_index_field(part)
        if field in fields:
            raise ConfigError(f"names {field.text} twice")
        fields.append(field)
    if len(fields) > MAX_INDEX_FIELDS:
        raise ConfigError(f"names {len(fields)} fields; {MAX_INDEX_FIELDS} are allowed")
    return tuple(fields)


def canonical_index_fields(text: str) -> str:
    """Return the canonical form of a list of fields, keeping their order. Raises `ConfigError`."""
    return ",".join(field.text for field in index_fields(text))
