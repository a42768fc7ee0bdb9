"""Finds a submitted schema among a subject's versions, checks its compatibility, and decides its registration."""

from __future__ import annotations

from msgspec.structs import replace

from flyq.model.errors import InvalidSchema
from flyq.registry.changes import Change, check_room, check_writable
from flyq.registry.checker import SchemaChecker
from flyq.registry.errors import Code
from flyq.registry.jobs import Outcome
from flyq.registry.queries import version_fields
from flyq.registry.records import Mode, Record, Version
from flyq.registry.state import RegistryState
from flyq.registry.submission import MAX_ID, Submission, check_subject
from flyq.schema.definition import Compatibility
from flyq.schema.formats.identity import digest_of, is_ambiguous, variant_of
from flyq.schema.formats.protobuf_maps import Numbering, has_entries


class Registrar:
    """Handles one schema for one subject. Its methods raise `InvalidSchema`, and the errors of `SchemaChecker`."""

    def __init__(self, state: RegistryState, checker: SchemaChecker, subject: str, submission: Submission) -> None:
        self._state, self._checker, self._subject, self._submission = state, checker, subject, submission
        self._given = submission.as_version(state, subject)

    async def _parsed(self, *, is_new: bool) -> Version:
        """Return the schema in the form in which it would be stored."""
        parsed = await self._parse(self._given, is_new=is_new)
        return replace(self._given, schema=parsed.text, identity=parsed.identity)

    async def _parse(self, version: Version, *, is_new: bool) -> Outcome:
        definition = self._state.resolve(*version.content)
        if is_new:
            self._state.check_unambiguous(version.references or ())
        return await self._checker.parse(definition, is_new=is_new)

    async def _validated(self) -> Version:
        """Apply the rules for new schemas, unless the subject's latest version, from another registry, breaks them."""
        try:
            return await self._parsed(is_new=True)
        except InvalidSchema as refusal:
            for latest in self._state.versions(self._subject)[-1:]:
                try:
                    await self._parse(latest, is_new=True)
                except InvalidSchema:
                    return await self._parsed(is_new=False)
            raise refusal

    async def find(self, versions: list[Version]) -> Version | None:
        """Return the highest of `versions` that has the same schema, however it is formatted."""
        given = self._given
        candidates = [it for it in reversed(versions) if _may_be_equal(it, given)]
        for candidate in candidates:
            if candidate.schema == given.schema and candidate.has_references_of(given):
                return candidate
        if not candidates:
            return None
        wanted = await self._parsed(is_new=False)
        if found := next((it for it in candidates if it.identity == wanted.identity), None):
            return found
        # Other registries store no identity, and that of another release may differ.
        for candidate in candidates:
            if self._matches(wanted.identity, await self._identity(candidate) or ""):
                return candidate
        return None

    def _matches(self, wanted: str, stored: str) -> bool:
        if variant_of(stored) == Numbering.LEGACY.name and not has_entries(self._given.schema):
            return digest_of(wanted) == digest_of(stored)  # every writer but Java may be using it already
        return wanted == stored

    async def look_up(self, versions: list[Version], *, is_exact: bool, is_top_level: bool) -> Version:
        """Like `find`, but raises `NotRegistered`.

        Unless `is_exact`, the version may number Protobuf messages in the other way, if FlyQ can tell that from each
        record, or if the writer has only top-level messages.
        """
        if (found := await self.find(versions)) is not None:
            return found
        candidates = [it for it in reversed(versions) if _may_be_equal(it, self._given)]
        wanted = (await self._parsed(is_new=False)).identity if candidates else ""
        for candidate in candidates if variant_of(wanted) else ():
            if digest_of(await self._identity(candidate) or "") == digest_of(wanted):
                if not is_exact and (is_top_level or not is_ambiguous(wanted)):
                    return candidate
                raise Code.NO_SCHEMA.error(
                    f"Schema not found. Version {candidate.version} is the same file, but numbers the nested messages "
                    "after a map differently; let the writer register its schema, or declare the map after them"
                )
        raise Code.NO_SCHEMA.error("Schema not found")

    async def _identity(self, version: Version) -> str | None:
        state = self._state
        if (identity := state.identities.get(version.key)) is None:
            try:
                identity = (await self._checker.parse(state.resolve(*version.content))).identity
            except InvalidSchema:
                return None
            if state.version(version.subject, version.version) is version:  # it may have been deleted meanwhile
                state.identities[version.key] = identity
        return identity

    async def incompatibilities(self, versions: list[Version]) -> list[str]:
        """Return why the subject's level does not allow the schema after `versions`."""
        wanted, level = await self._validated(), self._state.config(self._subject).compatibility_level
        if not versions or level is None or level is Compatibility.NONE:
            return []
        resolve = self._state.resolve
        try:
            earlier = {it.version: resolve(*it.content) for it in (versions if level.transitive else versions[-1:])}
        except InvalidSchema as error:
            return [f"cannot decide, because an earlier version is incomplete: {error.message}"]
        return await self._checker.incompatibilities(resolve(*wanted.content), earlier, level)

    async def register(self, next_id: int) -> Change:
        """Decide the registration, while the state does not change. A new schema gets `next_id`.

        Also raises `RegistryRefused`.
        """
        state, subject, chosen_id = self._state, self._subject, self._submission.chosen_id
        if subject not in state.subjects:  # other registries allow more names
            check_subject(subject)
        live = state.versions(subject)
        number = max(self._submission.version or 0, 0)
        same = [it for it in live if chosen_id in (None, it.id) and number in (0, it.version)]
        if (found := await self.find(same)) is not None:
            return Change([], version_fields(found))
        self._check_allowed(live)
        new = await (self._validated() if chosen_id is None else self._parsed(is_new=False))
        following = max(state.subjects.get(subject, ()), default=0) + 1
        if chosen_id is not None:
            new = await self._imported(replace(new, id=chosen_id, version=number or following))
        elif number not in (0, following):
            raise InvalidSchema(f"the next version of subject '{subject}' is {following}, not {number}")
        elif problems := await self.incompatibilities(live):
            raise Code.INCOMPATIBLE.error(
                f"Schema being registered is incompatible with an earlier schema for subject '{subject}' at level "
                f"{state.config(subject).compatibility_level}: {'; '.join(problems)}"
            )
        elif equal := await self._registered_as(new):
            new = replace(equal, subject=subject, version=following, deleted=False)
        else:
            new = replace(new, id=next_id, version=following)
        if max(new.id, new.version) > MAX_ID:
            raise Code.NOT_PERMITTED.error(f"ids and versions end at {MAX_ID}, which has been reached")
        return Change([Record(new.key, new)], version_fields(new))

    async def _registered_as(self, new: Version) -> Version | None:
        """Return a version of any subject whose id stands for the same schema."""
        state = self._state
        equal = await self.find(state.versions(self._subject, deleted=True)) or state.equal_to(new)
        return equal and await self.find(state.uses(equal.id)[:1])

    def _check_allowed(self, live: list[Version]) -> None:
        state, subject = self._state, self._subject
        check_writable(state, subject)
        if self._submission.chosen_id is None and state.mode(subject) is Mode.IMPORT:
            raise Code.NOT_PERMITTED.error(f"Subject {subject} is in import mode, so a schema needs an id")
        if self._submission.chosen_id is not None and state.mode(subject) is not Mode.IMPORT:
            raise Code.NOT_PERMITTED.error(f"Subject {subject} is not in import mode, so a schema cannot have an id")
        if live and live[-1].rule_set:
            raise Code.NOT_PERMITTED.error(f"Subject {subject} has rules, which a new version in FlyQ would lose")
        check_room(state)

    async def _imported(self, new: Version) -> Version:
        if self._state.version(new.subject, new.version) is not None:
            raise Code.NOT_PERMITTED.error(f"Subject {new.subject} already has version {new.version}")
        if not (uses := self._state.uses(new.id)):
            if self._state.deleted_another(new):
                raise Code.NOT_PERMITTED.error(
                    f"id {new.id} stood for another schema, which was permanently deleted, and records may still use it"
                )
            return new
        if await self.find(uses[:1]) is None:
            raise Code.NOT_PERMITTED.error(f"Overwrite new schema with id {new.id} is not permitted.")
        return replace(uses[0], subject=new.subject, version=new.version, deleted=False)


def _may_be_equal(stored: Version, given: Version) -> bool:
    """A schema without references may have written out those of the stored one."""
    return stored.schema_type is given.schema_type and (not given.references or stored.has_references_of(given))
