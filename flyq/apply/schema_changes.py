"""Plans and makes the changes of the `schemas` section.

The check runs here, because it must use the levels and the referenced versions that the registry does not have yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from flyq.apply.diff import ALTER, CREATE, Change
from flyq.apply.file import Mistakes, entry_name
from flyq.apply.schema_entries import CURRENT, SchemaEntry, schemas_document
from flyq.client.schemas.subjects import Registered, Subjects
from flyq.model.errors import FlyqError, UsageError
from flyq.schema.definition import Compatibility, Definition, Reference
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse_new

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


class _Step(NamedTuple):
    """What a subject gets: a level, the version `number`, or both."""

    subject: str
    level: Compatibility | None
    schema: Definition | None = None
    references: tuple[Reference, ...] = ()
    number: int = 0


@dataclass
class _SubjectPlan:
    """A subject's level, the numbers of the versions that it has and will get, and the lines that describe that."""

    level: Compatibility
    live: list[int]
    added: list[int] = field(default_factory=list)
    details: list[str] = field(default_factory=list)


Label = tuple[str, int]
"""A schema in the file: its subject, and `CURRENT` or its number in `earlier`. The registry's number may differ."""


async def export_schemas(client: AdminClient) -> dict[str, Any]:
    """Return the section that describes the registry."""
    subjects = Subjects(client)
    versions = await subjects.latest_versions()
    known = {(each.subject, each.version) for each in versions}
    for each in versions:  # this includes the ones that are added
        for to in each.references:
            if (to.subject, to.version) not in known:
                known.add((to.subject, to.version))
                versions.append(await subjects.version(to.subject, to.version, deleted=True))
    return schemas_document(versions, {subject: await subjects.level(subject) for subject in dict(known)})


class SchemaChanges:
    """The difference between the entries and the registry. Nothing is ever deleted."""

    def __init__(
        self, client: AdminClient, entries: Mapping[str, SchemaEntry], schemas: Mapping[Label, Definition]
    ) -> None:
        self._subjects, self._entries, self._schemas = Subjects(client), entries, schemas
        self._steps: list[_Step] = []
        self._numbers: dict[Label, int] = {}
        """For each schema in the file, the version that it has or will get."""
        self._plans: dict[str, _SubjectPlan] = {}
        self._resolved: dict[tuple[str, int], Definition] = {}
        self.changes: list[Change] = []
        self.warnings: list[str] = []

    async def plan(self, mistakes: Mistakes) -> None:
        """Find the changes, and record those that the registry would refuse in `mistakes`."""
        needs = self._needs()
        try:
            order = list(TopologicalSorter(needs).static_order())
        except CycleError as error:
            mistakes.add("schemas", f"the references form a cycle: {', '.join(name for name, _ in error.args[1])}")
            return
        for label in order:
            if all(to in self._numbers for to in needs[label]):  # otherwise, that one has a mistake
                with mistakes.within(entry_name("schemas", label[0])):
                    await self._plan_version(label)
        for subject, plan in self._plans.items():
            if plan.details:
                action = CREATE if plan.added and not plan.live else ALTER
                self.changes.append(Change(action, "schema", subject, tuple(plan.details)))
        if self._steps and not await self._subjects.is_writable():
            mistakes.add("schemas", "an external registry writes the schemas; make the changes there")

    def _needs(self) -> dict[Label, list[Label]]:
        """Return what must be registered before each version."""
        needs: dict[Label, list[Label]] = {}
        for subject, entry in self._entries.items():
            previous: list[Label] = []
            for number, version in entry.versions.items():
                needs[subject, number] = previous + [to for to in version.references.values() if to in self._schemas]
                previous = [(subject, number)]
        return needs

    async def run(self) -> None:
        """Make the changes. Raises `FlyqError`, whose message names the entry."""
        for subject, level, schema, references, number in self._steps:
            try:
                if level is not None:
                    await self._subjects.set_level(subject, level)
                if schema is not None:
                    registered = await self._subjects.register(subject, schema, references)
                    if registered.version != number:  # later steps may refer to it
                        raise UsageError(f"it became version {registered.version}, because of a concurrent change")
            except FlyqError as error:
                raise type(error)(f"{entry_name('schemas', subject)}: {error.message}", error.details) from None

    async def _plan_version(self, label: Label) -> None:
        subject, number = label
        if subject not in self._plans:
            self._plans[subject] = await self._plan_level(subject)
        if (schema := self._schemas.get(label)) is None:
            return
        plan, entry = self._plans[subject], self._entries[subject].versions[number]
        references = tuple([await self._reference(name, to) for name, to in entry.references.items()])
        if (existing := await self._find(subject, schema, references)) is None:
            self._numbers[label] = await self._plan_registration(subject, schema, references)
            return
        if number == CURRENT and plan.added:
            raise UsageError(
                f"the subject has the schema as version {existing.version}, but lacks a version in earlier, which "
                "would become its latest; put that version under another subject, and change the references to it"
            )
        self._numbers[label] = existing.version
        if number == CURRENT and existing.version != plan.live[-1]:
            self.warnings.append(f"subject {subject}: the file has version {existing.version} of {plan.live[-1]}")

    async def _plan_level(self, subject: str) -> _SubjectPlan:
        current = await self._subjects.level(subject)
        plan = _SubjectPlan(self._entries[subject].compatibility or current, await self._subjects.numbers(subject))
        if plan.level != current:
            plan.details.append(f"compatibility: {current} -> {plan.level}")
            self._steps.append(_Step(subject, plan.level))
        return plan

    async def _plan_registration(self, subject: str, schema: Definition, references: tuple[Reference, ...]) -> int:
        """Return the number of the new version."""
        plan, complete = self._plans[subject], await self._with_imports(schema, references)
        if same := next((number for number in plan.added if self._resolved[subject, number] == complete), None):
            return same
        problems = await self._problems(subject, complete, plan.live + plan.added, plan.level)
        # An export omits the versions in between, and the level may have been another. A new subject has no records.
        if problems and (plan.live or self._entries[subject].compatibility is None):
            raise UsageError(f"incompatible at level {plan.level}: {'; '.join(problems)}")
        number = plan.added[-1] + 1 if plan.added else await self._subjects.next_number(subject)
        self._steps.append(_Step(subject, Compatibility.NONE if problems else None, schema, references, number))
        if problems:
            self._steps.append(_Step(subject, plan.level))
            self.warnings.append(f"subject {subject} is created with incompatible versions: {problems[0]}")
        self._resolved[subject, number] = complete
        plan.added.append(number)
        plan.details.append(f"new version: {number}")
        return number

    async def _reference(self, name: str, target: Label) -> Reference:
        number = self._numbers.get(target) or (await self._subjects.version(*target)).version
        return Reference(name, target[0], number)

    async def _find(self, subject: str, schema: Definition, references: tuple[Reference, ...]) -> Registered | None:
        if any(to.subject in self._plans and to.version in self._plans[to.subject].added for to in references):
            return None
        return await self._subjects.find(subject, schema, references)

    async def _problems(self, subject: str, schema: Definition, numbers: list[int], level: Compatibility) -> list[str]:
        await asyncio.to_thread(parse_new, schema)
        earlier = {number: await self._resolve(subject, number) for number in numbers[0 if level.transitive else -1 :]}
        return await asyncio.to_thread(incompatibilities, schema, earlier, level)

    async def _resolve(self, subject: str, number: int) -> Definition:
        if (subject, number) not in self._resolved:
            found = await self._subjects.version(subject, number, deleted=True)
            schema = await self._with_imports(Definition(found.type, found.schema), found.references)
            self._resolved[subject, number] = schema
        return self._resolved[subject, number]

    async def _with_imports(self, schema: Definition, references: tuple[Reference, ...]) -> Definition:
        imports: dict[str, str] = {}
        for reference in references:
            used = await self._resolve(reference.subject, reference.version)
            imports |= {**dict(used.imports), reference.name: used.text}
        return replace(schema, imports=tuple(imports.items()))
