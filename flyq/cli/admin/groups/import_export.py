"""`flyq admin groups export-offsets` and `import-offsets`."""

from __future__ import annotations

import sys

import click

from flyq.cli.admin.groups.command import groups_argument, info_error, infos_asked
from flyq.cli.admin.groups.offset_files import FileOffset, csv_text, json_document, parse_offsets, read_file
from flyq.cli.common.group_names import groups_asked, id_text
from flyq.cli.common.options import dry_run_option, format_option, regex_option, target_options, yes_option
from flyq.cli.common.output import JSON, emit_json
from flyq.cli.common.results import Results
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.root import EXIT_CODES
from flyq.model.errors import UsageError


@click.command("export-offsets", epilog=EXIT_CODES)
@groups_argument
@regex_option
@click.option("--format", "form", type=click.Choice(("csv", JSON)), default="csv", show_default=True)
@target_options
def export_offsets(target: Target, names: tuple[str, ...], regex: bool, form: str) -> int:
    """Write the committed offsets of GROUPs to standard output. import-offsets and reset-offsets --from-file read
    them, here or in another cluster."""
    offsets, results = run_async(_export(target, names, regex=regex))
    if form == JSON:
        emit_json(json_document(offsets))
    else:
        sys.stdout.write(csv_text(offsets))
    return results.finish_quietly()


async def _export(target: Target, names: tuple[str, ...], *, regex: bool) -> tuple[list[FileOffset], Results]:
    from flyq.cli.admin.groups.offset_moves import current_of, topics_of

    results = Results()
    offsets: list[FileOffset] = []
    async with target.connect() as client:
        infos = await infos_asked(client, names, regex=regex)
        topics = await topics_of(client)
    for info in infos:
        results.add(id_text(info.group), "exported", info_error(info))
        offsets += [
            FileOffset(info.group, tp.topic, tp.partition, now.offset, now.metadata)
            for tp, now in sorted(current_of(info, topics).items())
        ]
    return offsets, results


@click.command("import-offsets", epilog=EXIT_CODES)
@click.argument("file")
@click.argument("names", nargs=-1, metavar="[GROUP]...")
@regex_option
@dry_run_option
@yes_option
@format_option
@target_options
def import_offsets(
    target: Target, file: str, names: tuple[str, ...], regex: bool, dry_run: bool, yes: bool, form: str
) -> int:
    """Commit the offsets of FILE (- is standard input): of all its groups, or only of GROUPs. Groups that are not there
    are made; none may have members. What the log does not have becomes its start or end."""
    from flyq.cli.admin.groups.offset_moves import finish

    wanted: dict[bytes, list[FileOffset]] = {}
    for at in parse_offsets(read_file(file)):
        if at.group is None:
            raise UsageError("the file does not say of which group its offsets are; see reset-offsets --from-file")
        wanted.setdefault(at.group, []).append(at)
    if names:
        asked = groups_asked(names, wanted, regex=regex)
        missing = [group for group in asked if group not in wanted]
        if missing or not asked:
            raise UsageError(f"the file has no offsets of {id_text(missing[0]) if missing else 'such a group'}")
        wanted = {group: wanted[group] for group in asked}
    return finish(run_async(_import(target, wanted, dry_run=dry_run, yes=yes)), form)


async def _import(target: Target, wanted: dict[bytes, list[FileOffset]], *, dry_run: bool, yes: bool) -> Results:
    from flyq.cli.admin.groups.offset_moves import carry_out, plan_file, topics_of

    async with target.connect() as client:
        topics = await topics_of(client)
        plans = await plan_file(client, wanted, topics)
        return await carry_out(client, plans, topics, timeout_ms=target.settings.timeout_ms, dry_run=dry_run, yes=yes)
