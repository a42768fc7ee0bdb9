"""Decides whether a schema may follow a subject's earlier versions."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.model.errors import InvalidSchema
from flyq.schema.definition import Compatibility, Definition
from flyq.schema.formats.base import ParsedSchema, cause
from flyq.schema.formats.parsing import parse

_MAX_MESSAGES = 20


def incompatibilities(new: Definition, earlier: Mapping[int, Definition], level: Compatibility) -> list[str]:
    """Return why `new` must not be registered, or nothing if it is compatible. What cannot be decided is a reason.

    Args:
        new: The proposed schema.
        earlier: The subject's schemas by version, without deleted ones.
        level: The subject's compatibility level.

    Raises:
        InvalidSchema: `new` is malformed.
        UsageError: The `schema` extra is not installed.
    """
    schema = parse(new)
    if level == Compatibility.NONE:
        return []
    versions = sorted(earlier, reverse=True)
    for version in versions if level.transitive else versions[:1]:
        old = earlier[version]
        if old.type != new.type:
            return [f"version {version} is {old.type}, but the new schema is {new.type}"]
        try:
            messages = _compare(schema, parse(old), version, level)
        except (InvalidSchema, RecursionError) as error:
            return [f"cannot decide whether the schema is compatible with version {version}: {cause(error)}"]
        if messages:
            return list(dict.fromkeys(messages))[:_MAX_MESSAGES]
    return []


def _compare(new: ParsedSchema, old: ParsedSchema, version: int, level: Compatibility) -> list[str]:
    if new.identity == old.identity:
        return []
    messages = []
    if level.backward:
        messages += [f"the new schema cannot read version {version}: {each}" for each in new.problems_reading(old)]
    if level.forward:
        messages += [f"version {version} cannot read the new schema: {each}" for each in old.problems_reading(new)]
    return messages
