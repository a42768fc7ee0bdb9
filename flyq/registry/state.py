"""The subjects, schemas and settings that the records of `_schemas` add up to. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from flyq.model.errors import InvalidSchema
from flyq.model.limits import MAX_SCHEMA_IMPORTS, MIB
from flyq.registry import records as r
from flyq.registry.records import Claim, Config, DeletedId, Key, Mode, Record, Version
from flyq.schema.definition import Compatibility, Definition, Reference, SchemaType

MAX_ENTRIES = 100_000
MAX_TOTAL_SIZE = 256 * MIB
"""The limits on all versions and settings together, which every broker keeps in memory."""
MAX_DELETED_IDS = 100_000
MAX_REFERENCE_DEPTH = 100
DEFAULT_CONFIG = Config(Compatibility.BACKWARD)


class _Index:
    """The versions that have each value of some property."""

    def __init__(self) -> None:
        self._versions: dict[object, dict[Key, Version]] = {}

    def get(self, value: object) -> list[Version]:
        return list(self._versions.get(value, {}).values())

    def add(self, value: object, version: Version) -> None:
        self._versions.setdefault(value, {})[version.key] = version

    def values(self) -> list[Any]:
        return list(self._versions)

    def remove(self, value: object, version: Version) -> None:
        versions = self._versions.get(value, {})
        versions.pop(version.key, None)
        if not versions:
            self._versions.pop(value, None)


class RegistryState:
    """One thread applies records. `uses`, `definition` and `version` may be called from any thread.

    Attributes:
        subjects: The versions of each subject, including the soft-deleted ones.
        configs: By subject, with the registry's own under None. So is `modes`.
        claim: The latest claim, if any.
        is_claimed: Whether FlyQ writes the topic: its last record is a claim that does not release it.
        next_id: Above every id that the topic has mentioned.
        deleted_ids: The ids whose last version was permanently deleted, oldest first.
        stored_keys: The other encodings in which the topic has a key.
        identities: The versions' identities that this process has computed.
        size: The total length of all versions' schemas.
    """

    def __init__(self) -> None:
        self.subjects: dict[str, dict[int, Version]] = {}
        self.configs: dict[str | None, Config] = {}
        self.modes: dict[str | None, Mode] = {}
        self.claim: Claim | None = None
        self.is_claimed = False
        self.next_id = 1
        self.deleted_ids: dict[Key, DeletedId] = {}
        self.stored_keys: dict[Key, set[bytes]] = {}
        self.identities: dict[Key, str] = {}
        self.version_count = self.size = 0
        self._by_id, self._by_guid, self._by_identity, self._by_reference = _Index(), _Index(), _Index(), _Index()

    @property
    def fullness(self) -> float:
        """The share of the limits that is used."""
        entries = self.version_count + len(self.configs) + len(self.modes) + len(self.stored_keys)
        entries += max(0, len(self.deleted_ids) - MAX_DELETED_IDS)  # only another writer can exceed that
        return max(entries / MAX_ENTRIES, self.size / MAX_TOTAL_SIZE)

    def apply(self, records: Iterable[Record]) -> None:
        """Apply the records of whole batches, in the order of the log."""
        for key, value, stored_key in records:
            self.is_claimed = isinstance(value, Claim) and not value.released
            if stored_key is not None:
                others = self.stored_keys.get(key, set()) - {stored_key}
                _set(self.stored_keys, key, (others if value is None else others | {stored_key}) or None)
            self._apply(key, value)

    def _apply(self, key: Key, value: Any) -> None:
        if key.keytype == r.SCHEMA:
            self._replace(self.version(key.subject or "", key.version or 0), value)
        elif key.keytype == r.CONFIG:
            _set(self.configs, key.subject, value)
        elif key.keytype == r.MODE:
            _set(self.modes, key.subject, value and value.mode)
        elif isinstance(value, Claim):
            self.claim, self.next_id = value, max(self.next_id, value.next_id)
        elif key.keytype == r.NOOP:
            self.deleted_ids.pop(key, None)
            _set(self.deleted_ids, key, value)
        elif value is not None and key.keytype == r.DELETE_SUBJECT:
            for version in self.versions(value.subject):
                if version.version <= value.version:
                    self._replace(version, replace(version, deleted=True))
        elif key.keytype == r.CLEAR_SUBJECT and value is not None:
            self._clear(value.subject)

    def _clear(self, subject: str | None) -> None:
        for name in list(self.subjects) if subject in (None, "", r.DEFAULT_CONTEXT) else [subject]:
            for version in self.versions(name or "", deleted=True):
                if version.deleted:
                    self._replace(version, None)

    def _replace(self, old: Version | None, new: Version | None) -> None:
        """Add before removing, so that another thread never misses an id that stays."""
        kept = []
        if new is not None:
            self.subjects.setdefault(new.subject, {})[new.version] = new
            self.next_id = max(self.next_id, new.id + 1)
            self.version_count, self.size = self.version_count + 1, self.size + len(new.schema)
            kept = self._index_entries(new)
            for index, value in kept:
                index.add(value, new)
        if old is not None:
            self.identities.pop(old.key, None)
            self.version_count, self.size = self.version_count - 1, self.size - len(old.schema)
            for index, value in self._index_entries(old):
                if (index, value) not in kept:
                    index.remove(value, old)
            if new is None:
                del self.subjects[old.subject][old.version]
                _set(self.subjects, old.subject, self.subjects[old.subject] or None)

    def _index_entries(self, version: Version) -> list[tuple[_Index, object]]:
        entries: list[tuple[_Index, object]] = [(self._by_id, version.id), (self._by_guid, version.guid())]
        if version.identity:
            entries.append((self._by_identity, version.identity))
        return entries + [(self._by_reference, reference.subject) for reference in version.references or ()]

    # -- versions -----------------------------------------------------------------------------------------

    def version(self, subject: str, number: int) -> Version | None:
        """Return a version, even if it is soft-deleted."""
        return self.subjects.get(subject, {}).get(number)

    def versions(self, subject: str, *, deleted: bool = False) -> list[Version]:
        """Return a subject's versions in order. `deleted` includes the soft-deleted ones."""
        versions = self.subjects.get(subject, {})
        return [versions[number] for number in sorted(versions) if deleted or not versions[number].deleted]

    def ids(self) -> list[int]:
        """Return all ids that some version has."""
        return self._by_id.values()

    def uses(self, schema_id: int) -> list[Version]:
        """Return the versions that have an id, including the soft-deleted ones.

        If another registry has given the id out twice, it stands for the first, as it does in Confluent's.
        """
        return self._by_id.get(schema_id)

    def deleted_another(self, version: Version) -> bool:
        """Return whether the id of a version stood for another schema, which was permanently deleted."""
        deleted = self.deleted_ids.get(DeletedId(version.id, "", "").key)
        return deleted is not None and not deleted.stood_for(version)

    def with_guid(self, guid: str) -> list[Version]:
        """Like `uses`, for a GUID."""
        return self._by_guid.get(guid)

    def equal_to(self, wanted: Version) -> Version | None:
        """Return a version of any subject that is known to have the same schema."""
        for version in self._by_guid.get(wanted.guid()):
            if version.content == wanted.content and not (version.metadata or version.rule_set):
                return version
        for version in self._by_identity.get(wanted.identity):
            if version.schema_type is wanted.schema_type and version.has_references_of(wanted):
                return version
        return None

    def referrers(self, subject: str, number: int | None = None) -> list[Version]:
        """Return the versions that refer to a version, or to any of the subject, including the soft-deleted ones."""
        return [
            version
            for version in self._by_reference.get(subject)
            if number is None or any((it.subject, it.version) == (subject, number) for it in version.references or ())
        ]

    # -- schemas ------------------------------------------------------------------------------------------

    def definition(self, schema_id: int) -> Definition | None:
        """Return the schema with an id, or None. Raises `InvalidSchema` if one of its references is missing."""
        uses = self.uses(schema_id)
        return self.resolve(*uses[0].content) if uses else None

    def resolve(self, schema_type: SchemaType, text: str, references: Iterable[Reference]) -> Definition:
        """Return a schema with those that it refers to. Raises `InvalidSchema`."""
        imports: dict[str, str] = {}
        self._add_imports(schema_type, references, imports, 1)
        return Definition(schema_type, text, tuple(imports.items()))

    def _add_imports(
        self, schema_type: SchemaType, references: Iterable[Reference], imports: dict[str, str], depth: int
    ) -> None:
        for reference in references:
            if reference.name in imports:
                continue
            target = self.version(reference.subject, reference.version)
            label = f"the reference {reference.name!r} to version {reference.version} of {reference.subject!r}"
            if target is None:
                raise InvalidSchema(f"{label} names no registered schema")
            if target.schema_type is not schema_type:
                raise InvalidSchema(f"{label} names a schema of type {target.schema_type}, not {schema_type}")
            if depth > MAX_REFERENCE_DEPTH:
                raise InvalidSchema(f"references are nested more than {MAX_REFERENCE_DEPTH} deep")
            self._add_imports(schema_type, target.references or (), imports, depth + 1)
            imports[reference.name] = target.schema
            if len(imports) > MAX_SCHEMA_IMPORTS:
                raise InvalidSchema(f"a schema can refer to at most {MAX_SCHEMA_IMPORTS} others, directly or not")

    def check_unambiguous(self, references: Iterable[Reference]) -> None:
        """Raise `InvalidSchema` if a name refers to two schemas, directly or not. Clients differ in which they take."""
        first: dict[str, Version] = {}
        seen: set[Reference] = set()
        waiting = list(references)
        while waiting:
            reference = waiting.pop()
            if reference in seen or (target := self.version(reference.subject, reference.version)) is None:
                continue
            seen.add(reference)
            if (other := first.setdefault(reference.name, target)).schema != target.schema:
                raise InvalidSchema(
                    f"{reference.name!r} refers to both version {other.version} of {other.subject!r} and version "
                    f"{target.version} of {target.subject!r}; make the schema and its references use the same one"
                )
            waiting += target.references or ()

    # -- settings -----------------------------------------------------------------------------------------

    def config(self, subject: str | None) -> Config:
        """Return the settings in effect."""
        chain = [self.configs.get(subject, Config()), self.configs.get(None, Config()), DEFAULT_CONFIG]
        level = next(config.compatibility_level for config in chain if config.compatibility_level)
        return Config(level, next((config.normalize for config in chain if config.normalize is not None), None))

    def mode(self, subject: str | None) -> Mode:
        """Return the mode in effect."""
        overall = self.modes.get(None, Mode.READWRITE)
        return overall if overall is Mode.READONLY_OVERRIDE else self.modes.get(subject, overall)


def _set(mapping: dict[Any, Any], key: object, value: object) -> None:
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
