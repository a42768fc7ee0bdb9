"""The fields of a JSON document."""

from __future__ import annotations

from collections.abc import Iterator


def fields(document: object, path: str) -> Iterator[str]:
    if isinstance(document, dict):
        for key, value in document.items():
            yield f"{path}.{key}"
            if key != "gaps":  # listed only while an index is being built
                yield from fields(value, f"{path}.{key}")
    elif isinstance(document, list):
        for item in document:
            yield from fields(item, path)
