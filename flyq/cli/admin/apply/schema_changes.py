"""Plans and makes the changes of the `schemas` section.

The check runs here, because it must use the levels and the referenced versions that the registry does not have yet.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from flyq.cli.admin.apply.diff import ALTER, CREATE, Change
from flyq.cli.admin.apply.file import Mistakes, entry_name
from flyq.cli.admin.apply.schema_entries import SchemaEntry, schemas_document
from flyq.cli.admin.schemas.source import from_file, from_model
from flyq.cli.admin.schemas.subjects import Registered, Subjects
from flyq.model.errors import FlyqError, UsageError
from flyq.registry.submission import check_subject
from flyq.schema.definition import Compatibility, Definition, Reference
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse_new

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


class _Step(NamedTuple):
    """What a subject gets: a level, a version, or both."""

    subject: str
    level: Compatibility | None
    schema: Definition | None
    references: tuple[Reference, ...]


def read_schemas(entries: Mapping[str, SchemaEntry], directory: str, mistakes: Mistakes) -> dict[str, Definition]:
    """Return the schema of each entry that has one. A relative path starts at `directory`."""
    schemas = {}
    for subject, entry in entries.items():
        with mistakes.within(entry_name("schemas", subject)):
            check_subject(subject)
            if entry.file:
                schemas[subject] = from_file(os.path.join(directory, os.path.expanduser(entry.file)), entry.type)
            elif entry.model:
                schemas[subject] = from_model(entry.model, entry.type)
            elif entry.type is not None:
                schemas[subject] = Definition(entry.type, entry.schema)
    return schemas


async def export_schemas(client: AdminClient) -> dict[str, Any]:
    """Return the section that describes the registry."""
    subjects = Subjects(client)
    latest = await subjects.latest_versions()
    return schemas_document(latest, {each.subject: await subjects.level(each.subject) for each in latest})


class SchemaChanges:
    """The difference between the entries and the registry. Nothing is ever deleted."""

    def __init__(
        self, client: AdminClient, entries: Mapping[str, SchemaEntry], schemas: Mapping[str, Definition]
    ) -> None:
        self._subjects, self._entries, self._schemas = Subjects(client), entries, schemas
        self._steps: list[_Step] = []
        self._numbers: dict[str, int] = {}
        """For each schema in the file, the version that it has or will get."""
        self._resolved: dict[tuple[str, int], Definition] = {}
        self.changes: list[Change] = []
        self.warnings: list[str] = []

    async def plan(self, mistakes: Mistakes) -> None:
        """Find the changes, and record those that the registry would refuse in `mistakes`."""
        uses = {
            subject: [to for to, number in entry.references.values() if not number and to in self._schemas]
            for subject, entry in self._entries.items()
        }
        try:
            order = list(TopologicalSorter(uses).static_order())
        except CycleError as error:
            mistakes.add("schemas", f"the references form a cycle: {', '.join(error.args[1])}")
            return
        for subject in order:
            if all(to in self._numbers for to in uses[subject]):  # otherwise, that one has a mistake
                with mistakes.within(entry_name("schemas", subject)):
                    await self._plan_subject(subject)
        if self._steps and not await self._subjects.is_writable():
            mistakes.add("schemas", "an external registry writes the schemas; make the changes there")

    async def run(self) -> None:
        """Make the changes. Raises `FlyqError`, whose message names the entry."""
        for subject, level, schema, references in self._steps:
            try:
                if level is not None:
                    await self._subjects.set_level(subject, level)
                if schema is not None:
                    registered = await self._subjects.register(subject, schema, references)
                    if registered.version != self._numbers[subject]:  # later steps may refer to it
                        raise UsageError(f"it became version {registered.version}, because of a concurrent change")
            except FlyqError as error:
                raise type(error)(f"{entry_name('schemas', subject)}: {error.message}", error.details) from None

    async def _plan_subject(self, subject: str) -> None:
        entry, schema = self._entries[subject], self._schemas.get(subject)
        current, live = await self._subjects.level(subject), await self._subjects.numbers(subject)
        level = entry.compatibility or current
        details = [] if level == current else [f"compatibility: {current} -> {level}"]
        references = tuple([await self._reference(name, *target) for name, target in entry.references.items()])
        if schema is not None and (existing := await self._find(subject, schema, references)) is not None:
            self._numbers[subject], schema = existing.version, None
            if existing.version != live[-1]:
                self.warnings.append(f"subject {subject}: the file has version {existing.version} of {live[-1]}")
        if schema is not None:
            complete = await self._with_imports(schema, references)
            await self._check(subject, complete, live if level.transitive else live[-1:], level)
            number = await self._subjects.next_number(subject)
            self._numbers[subject], self._resolved[subject, number] = number, complete
            details.append(f"new version: {number}")
        if details:
            self._steps.append(_Step(subject, None if level == current else level, schema, references))
            self.changes.append(Change(ALTER if live or schema is None else CREATE, "schema", subject, tuple(details)))

    async def _reference(self, name: str, subject: str, number: int) -> Reference:
        if not number and subject in self._numbers:
            return Reference(name, subject, self._numbers[subject])
        return Reference(name, subject, (await self._subjects.version(subject, number)).version)

    async def _find(self, subject: str, schema: Definition, references: tuple[Reference, ...]) -> Registered | None:
        planned = {(step.subject, self._numbers[step.subject]) for step in self._steps if step.schema is not None}
        if any((each.subject, each.version) in planned for each in references):
            return None
        return await self._subjects.find(subject, schema, references)

    async def _check(self, subject: str, schema: Definition, numbers: list[int], level: Compatibility) -> None:
        await asyncio.to_thread(parse_new, schema)
        earlier = {number: await self._resolve(subject, number) for number in numbers}
        if problems := await asyncio.to_thread(incompatibilities, schema, earlier, level):
            raise UsageError(f"incompatible at level {level}: {'; '.join(problems)}")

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
