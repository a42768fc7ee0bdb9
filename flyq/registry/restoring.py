"""Adds the schemas that restored records need to a registry that is in use. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from flyq.model.errors import InvalidSchema
from flyq.registry.errors import Code
from flyq.registry.records import Record, Version
from flyq.registry.state import RegistryState
from flyq.schema.definition import Reference


class RestoredSchema(msgspec.Struct, frozen=True):
    """A version in a backup, with the id of each of its references. Their version numbers may differ in the cluster."""

    version: Version
    reference_ids: list[int]


def differing_ids(backup: RegistryState, current: RegistryState) -> set[int]:
    """Return the backup's ids that `current` lacks, or has given to another schema."""
    return {schema_id for schema_id in backup.ids() if not _is_same(backup, current, schema_id)}


def reused_ids(backup: RegistryState, current: RegistryState) -> set[int]:
    """Return the ids that one registry has permanently deleted, and that stand for another schema in the other."""
    return {
        schema_id
        for one, other in ((backup, current), (current, backup))
        for schema_id in one.ids()
        if other.deleted_another(one.uses(schema_id)[0])
    }


def _is_same(backup: RegistryState, current: RegistryState, schema_id: int) -> bool:
    if not (uses := current.uses(schema_id)):
        return False
    ours, theirs = uses[0], backup.uses(schema_id)[0]
    if ours.identity and (ours.schema_type, ours.identity) == (theirs.schema_type, theirs.identity):
        return True
    with suppress(InvalidSchema):
        return backup.definition(schema_id) == current.definition(schema_id)
    return ours.content == theirs.content


def with_references(backup: RegistryState, ids: Iterable[int]) -> list[RestoredSchema]:
    """Return the schemas with these ids, each after those that it refers to. Raises `InvalidSchema`."""
    found: dict[int, RestoredSchema] = {}

    def add(version: Version) -> None:
        if version.id not in found:
            targets = [backup.subjects[it.subject][it.version] for it in version.references or ()]
            for target in targets:
                add(target)
            found[version.id] = RestoredSchema(version, [target.id for target in targets])

    for schema_id in sorted(ids):
        backup.definition(schema_id)  # checks that the references are complete, and have no cycle
        add(backup.uses(schema_id)[0])
    return list(found.values())


def restore(state: RegistryState, restored: RestoredSchema) -> list[Record]:
    """Return the records that make an id known again. Raises `RegistryRefused` if it stands for another schema.

    The version is soft-deleted, so that it changes neither a subject's latest version nor what is compatible with it.
    """
    version, references = restored.version, restored.version.references or ()
    if len(references) != len(restored.reference_ids) or not all(map(state.uses, restored.reference_ids)):
        raise Code.NOT_PERMITTED.error(f"schema {version.id} refers to one that the registry lacks")
    targets = [state.uses(schema_id)[0] for schema_id in restored.reference_ids]
    mapped = tuple(Reference(old.name, new.subject, new.version) for old, new in zip(references, targets, strict=True))
    version = replace(version, references=mapped or None, deleted=True)
    if state.uses(version.id):
        if state.definition(version.id) != state.resolve(*version.content):
            raise Code.NOT_PERMITTED.error(f"id {version.id} has just been given to another schema")
        return []
    if state.deleted_another(restored.version):
        raise Code.NOT_PERMITTED.error(f"id {version.id} stood for another schema, which was permanently deleted")
    if state.version(version.subject, version.version) is not None:
        version = replace(version, version=max(state.subjects[version.subject]) + 1)
    return [Record(version.key, version)]
