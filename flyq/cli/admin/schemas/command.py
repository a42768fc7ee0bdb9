"""`flyq admin schemas`: the subjects of the built-in registry."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import click
import msgspec

from flyq.cli.admin.schemas.source import from_file, from_model
from flyq.cli.common.options import change_options, confirm, dry_run_option, format_option, with_admin
from flyq.cli.common.output import JSON, Column, emit, emit_json, note
from flyq.cli.common.results import Results
from flyq.client.schemas.subjects import Subjects
from flyq.model.errors import NotRegistered, RegistryRefused, UsageError
from flyq.model.names import terminal_text
from flyq.model.units import number_list
from flyq.program.exit_codes import EXIT_CODES, FAILED, OK
from flyq.schema.definition import Definition, Reference, SchemaType
from flyq.schema.typed_settings import TYPES, parse_level, parse_type

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

_NUMBER = click.IntRange(1, 2**31 - 1)


class _Proposal(NamedTuple):
    """A schema from the command line. `references` has a name, a subject and a version, or None for the latest."""

    schema: Definition
    references: list[tuple[str, str, int | None]]

    async def resolve(self, subjects: Subjects) -> tuple[Definition, list[Reference]]:
        return self.schema, [
            Reference(name, subject, (await subjects.version(subject, number)).version)
            for name, subject, number in self.references
        ]


def _proposal_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add SUBJECT and the options that name a schema, which the command gets as one `proposal` argument."""

    @click.argument("subject")
    @click.argument("path", metavar="[FILE]", required=False)
    @click.option("--model", metavar="MODULE:NAME", help="Derive the schema from a class, as the codec does.")
    @click.option(
        "--type",
        "kind",
        type=click.Choice(TYPES, case_sensitive=False),
        help="The schema's type.  [default: by FILE's extension: .avsc, .proto or .json]",
    )
    @click.option(
        "--reference",
        "references",
        multiple=True,
        metavar="NAME=SUBJECT[:VERSION]",
        help="A registered schema that this one uses under NAME.  [default version: the latest]",
    )
    @functools.wraps(function)
    def command(path: str | None, model: str | None, kind: str | None, references: tuple[str, ...], **rest: Any) -> Any:
        schema_type = parse_type(kind) if kind else None
        if path is not None and model is None:
            schema = from_file(path, schema_type)
        elif model is not None and path is None:
            schema = from_model(model, schema_type)
        else:
            raise UsageError("pass either FILE or --model")
        return function(proposal=_Proposal(schema, [_parse_reference(text) for text in references]), **rest)

    return command


def _parse_reference(text: str) -> tuple[str, str, int | None]:
    if (match := re.fullmatch(r"([^=]+)=(.+?)(?::([1-9][0-9]{0,8}))?", text)) is None:
        raise UsageError(f"--reference takes NAME=SUBJECT or NAME=SUBJECT:VERSION, not {text[:200]!r}")
    return match[1], match[2], int(match[3]) if match[3] else None


@click.group(epilog=EXIT_CODES)
def schemas() -> None:
    """Manage the schemas of records.

    A subject holds the versions of one schema. The subjects of topic T are T-key and T-value.
    """


@schemas.command("list", epilog=EXIT_CODES)
@click.argument("prefix", default="")
@click.option("--deleted", is_flag=True, help="Include deleted versions, whose records can still be read.")
@format_option
@with_admin
async def list_subjects(client: AdminClient, prefix: str, deleted: bool, form: str) -> int:
    """List the subjects, or those that start with PREFIX."""
    subjects = Subjects(client)
    rows = [
        {
            "subject": latest.subject,
            "type": latest.type,
            "versions": await subjects.numbers(latest.subject, deleted=deleted),
            "id": latest.id,
            "compatibility": await subjects.level(latest.subject),
        }
        for latest in await subjects.latest_versions(prefix, deleted=deleted)
    ]
    columns = (
        Column("SUBJECT", "subject"),
        Column("TYPE", "type"),
        Column("VERSIONS", "versions", number_list),
        Column("LATEST ID", "id", number=True),
        Column("COMPATIBILITY", "compatibility"),
    )
    emit(form, {"subjects": rows}, rows, columns)
    return OK


@schemas.command(epilog=EXIT_CODES)
@click.argument("subject", required=False)
@click.option("--version", "number", type=_NUMBER, metavar="N", help="The version to show.  [default: the latest]")
@click.option(
    "--id", "schema_id", type=_NUMBER, metavar="N", help="Show the schema with this id, instead of a subject's."
)
@format_option
@with_admin
async def show(client: AdminClient, subject: str | None, number: int | None, schema_id: int | None, form: str) -> int:
    """Print a schema. Its subject, version and id go to standard error."""
    if subject is not None and schema_id is None:
        found = await Subjects(client).version(subject, number, deleted=number is not None)
    elif schema_id is not None and subject is None and number is None:
        found = await Subjects(client).with_id(schema_id)
    else:
        raise UsageError("pass either SUBJECT, optionally with --version, or --id")
    if form == JSON:
        emit_json(msgspec.structs.asdict(found))
        return OK
    note(f"{found.subject}: version {found.version}, id {found.id}, {found.type}{', deleted' * found.deleted}")
    for reference in found.references:
        note(f"reference {reference.name}={reference.subject}:{reference.version}")
    text = found.schema if found.type is SchemaType.PROTOBUF else msgspec.json.format(found.schema, indent=2)
    print(terminal_text("\n".join(text.splitlines())))
    return OK


@schemas.command(epilog=EXIT_CODES)
@_proposal_options
@dry_run_option
@format_option
@with_admin
async def register(client: AdminClient, subject: str, proposal: _Proposal, dry_run: bool, form: str) -> int:
    """Add a version to a subject, unless it has the schema already.

    \b
    Examples:
      flyq admin schemas register orders-value order.avsc
      flyq admin schemas register orders-value --model shop.models:Order --type avro
    """
    subjects, results = Subjects(client), Results()
    schema = await proposal.resolve(subjects)
    if existing := await subjects.find(subject, *schema):
        results.add(subject, "already registered", version=existing.version, id=existing.id)
    elif not dry_run:
        added = await subjects.register(subject, *schema)
        results.add(subject, "registered", version=added.version, id=added.id)
    elif problems := await subjects.problems(subject, *schema):
        raise RegistryRefused(f"the schema is incompatible with subject {subject!r}: {'; '.join(problems)}")
    else:
        no_id = {"id": None} if form == JSON else {}
        results.add(subject, "would be registered", version=await subjects.next_number(subject), **no_id)
    return results.finish(form)


@schemas.command(epilog=EXIT_CODES)
@_proposal_options
@format_option
@with_admin
async def check(client: AdminClient, subject: str, proposal: _Proposal, form: str) -> int:
    """Check whether a schema could be registered, and exit with 1 if it is incompatible."""
    subjects = Subjects(client)
    schema = await proposal.resolve(subjects)
    existing = await subjects.find(subject, *schema)
    problems = [] if existing else await subjects.problems(subject, *schema)
    if existing:
        result = "already registered"
    elif problems:
        result = "incompatible"
    else:
        result = "compatible" if await subjects.numbers(subject) else "new subject"
    if form == JSON:
        emit_json({"subject": subject, "result": result, "problems": problems})
    else:
        print(terminal_text("\n    ".join([f"{subject}: {result}", *problems])))
    return FAILED if problems else OK


@schemas.command(epilog=EXIT_CODES)
@click.argument("subject", required=False)
@click.option(
    "--compatibility",
    required=True,
    metavar="LEVEL",
    help="BACKWARD, FORWARD or FULL, each optionally with _TRANSITIVE, or NONE.",
)
@dry_run_option
@format_option
@with_admin
async def alter(client: AdminClient, subject: str | None, compatibility: str, dry_run: bool, form: str) -> int:
    """Set the compatibility level of a subject, or without SUBJECT the default."""
    subjects, level, results = Subjects(client), parse_level(compatibility), Results()
    previous = await subjects.level(subject)
    if not dry_run:
        await subjects.set_level(subject, level)
    result = "would be altered" if dry_run else "altered"
    results.add(subject or "(default)", result, compatibility=level, previously=previous)
    return results.finish(form)


@schemas.command(epilog=EXIT_CODES)
@click.argument("subject")
@click.option("--version", "number", type=_NUMBER, metavar="N", help="Delete only this version.")
@click.option("--permanent", is_flag=True, help="Also forget the schemas, so that their records can never be read.")
@change_options
@with_admin
async def delete(
    client: AdminClient, subject: str, number: int | None, permanent: bool, dry_run: bool, yes: bool, form: str
) -> int:
    """Delete a subject or one version. New versions are then not checked against it, but its records stay readable."""
    subjects, results = Subjects(client), Results()
    live, listed = await subjects.numbers(subject), await subjects.numbers(subject, deleted=permanent)
    if not (numbers := [each for each in listed if number in (None, each)]):
        raise NotRegistered(f"subject {subject!r} has no version{f' {number}' if number else 's'}")
    if not dry_run:
        what = f"version{'s' * (len(numbers) > 1)} {number_list(numbers)} of subject {subject}"
        warning = " permanently? Records that were written with them can never be decoded again." if permanent else "?"
        confirm(f"Delete {what}{warning}", yes=yes)
        if set(numbers) & set(live):
            await subjects.delete(subject, number, permanent=False)
        if permanent:
            await subjects.delete(subject, number, permanent=True)
    results.add(subject, "would be deleted" if dry_run else "deleted", versions=numbers)
    return results.finish(form)
