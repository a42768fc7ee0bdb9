"""`flyq admin backup`: create, verify and restore backups."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.exit_codes import EXIT_CODES, FAILED, OK
from flyq.cli.common.options import (
    confirm,
    dry_run_option,
    format_option,
    matching,
    parse_topic_configs,
    progress_option,
    regex_option,
    target_options,
    topics_argument,
    yes_option,
)
from flyq.cli.common.output import JSON, Column, emit, emit_json, emit_table, note
from flyq.cli.common.runtime import Target
from flyq.client.backup.create import BackupRun
from flyq.client.backup.directory import MANIFEST, BackupDirectory
from flyq.client.backup.manifest import Manifest
from flyq.client.backup.plan import RestoreOptions, RestorePlan
from flyq.client.backup.remote import Remote
from flyq.client.backup.restore import RestoreRun
from flyq.host.allocator import reuse_freed_memory
from flyq.host.clock import SystemClock
from flyq.model.config_input import normalize_config
from flyq.model.errors import CorruptState, UnknownTopic
from flyq.model.limits import MAX_BROKERS
from flyq.model.nearest import did_you_mean
from flyq.model.units import format_size

if TYPE_CHECKING:
    from flyq.client.api import Client


_COLUMNS = (
    Column("TOPIC", "name"),
    Column("PARTITIONS", "partitions", number=True),
    Column("SIZE", "size_bytes", format_size, number=True),
)
_RESTORE_COLUMNS = (
    *_COLUMNS,
    Column("REPLICAS", "replication_factor", number=True),
    Column("MIN ISR", "min_insync_replicas", number=True),
    Column("ACTION", "already_restored", lambda done: "none (already restored)" if done else "restore"),
)

_directory_argument = click.argument("path", metavar="DIR")
_manifest_option = click.option(
    "--manifest",
    "name",
    default=MANIFEST,
    metavar="NAME",
    help="Use the earlier backup in DIR that has this manifest file. `backup verify` lists the names.",
)


@click.group(epilog=EXIT_CODES)
def backup() -> None:
    """Create, verify and restore backups."""


@backup.command(epilog=EXIT_CODES)
@_directory_argument
@click.option("--full", is_flag=True, help="Copy all records again, for example to repair a damaged backup.")
@dry_run_option
@progress_option
@format_option
@target_options
def create(path: str, full: bool, dry_run: bool, no_progress: bool, form: str, target: Target) -> None:
    """Back up a running cluster, or update the backup in DIR.

    Requires a superuser. If the command fails, the previous backup remains valid.

    \b
    Examples:
      flyq admin backup create /backups/flyq
    """
    directory = BackupDirectory(path)
    if dry_run:
        target.run(_preview_backup, directory, form)
        return

    async def run(client: Client) -> dict[str, Any]:
        with directory.opened(write=True), _progress("copying", None, no_progress) as advance:
            job = BackupRun(Remote(client), directory, advance, full=full)
            manifest = await job.run(SystemClock().wall_ms())
            reused = {file.name for file in job.previous.files()} if job.previous else set()
            copied = sum(file.size for file in manifest.files() if file.name not in reused)
            return _describe(directory, manifest) | {
                "result": "backed up",
                "copied_bytes": copied,
                "warnings": job.warnings,
            }

    document = target.run(run)
    _warn(document["warnings"])
    _print_backup(form, document, f"{format_size(document['copied_bytes'])} copied")


@backup.command(epilog=EXIT_CODES)
@_directory_argument
@_manifest_option
@progress_option
@format_option
def verify(path: str, name: str, no_progress: bool, form: str) -> int:
    """Check every file of a backup, without a cluster.

    \b
    Examples:
      flyq admin backup verify /backups/flyq
    """
    directory = BackupDirectory(path)
    with directory.opened():
        manifest = directory.read_manifest(name)
        problems = _verify(directory, manifest, None, no_progress)
        document = _describe(directory, manifest)
    document["problems"] = [{"file": file, "message": message} for file, message in problems.items()]
    _print_backup(form, document, f"{len(problems)} damaged or missing file(s)" if problems else "verified")
    return FAILED if problems else OK


@backup.command(epilog=EXIT_CODES)
@_directory_argument
@topics_argument
@regex_option
@click.option(
    "--replication-factor",
    type=click.IntRange(1, MAX_BROKERS),
    metavar="N",
    help="Number of replicas of every restored partition.",
)
@click.option("-c", "configs", multiple=True, metavar="KEY=VALUE", help="Override a setting of every restored topic.")
@click.option(
    "--access/--no-access",
    default=None,
    help="Restore users, tokens, ACLs and quotas.  [default: on, unless topics are named]",
)
@_manifest_option
@dry_run_option
@yes_option
@progress_option
@format_option
@target_options
def restore(
    path: str,
    names: tuple[str, ...],
    regex: bool,
    replication_factor: int | None,
    configs: tuple[str, ...],
    access: bool | None,
    name: str,
    dry_run: bool,
    yes: bool,
    no_progress: bool,
    form: str,
    target: Target,
) -> None:
    """Restore a backup, or some of its topics, into a running cluster.

    Requires a superuser, and never overwrites data. If it is interrupted, run it again.

    \b
    Examples:
      flyq admin backup restore /backups/flyq
      flyq admin backup restore /backups/flyq orders -c retention.ms=-1
    """
    directory, overrides = BackupDirectory(path), normalize_config(parse_topic_configs(configs))

    async def run(client: Client, manifest: Manifest, options: RestoreOptions) -> dict[str, Any]:
        remote = Remote(client)
        plan = RestorePlan(manifest, await remote.metadata(), options, remote.principal, SystemClock().wall_ms())
        job = RestoreRun(remote, directory, plan)
        await job.validate()
        document = _preview(plan, form)
        if not dry_run:
            confirm(f"Restore {len(plan.pending)} topic(s) into cluster {plan.additions.cluster_id}?", yes=yes)
            await _restore(job, plan, no_progress)
        return document

    with directory.opened():
        manifest = directory.read_manifest(name)
        topics = _select_topics(manifest, names, regex) if names else None
        if _verify(directory, manifest, topics, no_progress):
            raise CorruptState("the backup is damaged; nothing was restored")
        options = RestoreOptions(topics, replication_factor, overrides, not names if access is None else access)
        document = target.run(run, manifest, options)
    result = "would restore" if dry_run else "restored"
    if form == JSON:
        emit_json({"result": result, **document})
    else:
        print(f"{result}: " + ", ".join(f"{kind} {count}" for kind, count in document["added"].items()))


async def _preview_backup(client: Client, directory: BackupDirectory, form: str) -> None:
    with directory.opened():
        metadata = await BackupRun(Remote(client), directory, lambda size: None).validate()
    # A backup skips any topic that is itself only partly restored from a backup.
    rows = [{"name": topic.name, "partitions": topic.partitions} for topic in metadata.topics if not topic.incomplete]
    emit(form, {"result": "would back up", "cluster_id": metadata.cluster_id, "topics": rows}, rows, _COLUMNS[:2])


async def _restore(job: RestoreRun, plan: RestorePlan, no_progress: bool) -> None:
    size = sum(partition.size for topic in plan.pending for partition in topic.partitions)
    try:
        with _progress("restoring", size, no_progress) as advance:
            await job.run(advance)
    except BaseException:
        _warn(["the restore is incomplete; run the same command again to continue"])
        raise


def _select_topics(manifest: Manifest, names: tuple[str, ...], regex: bool) -> list[str]:
    for name in names:
        if not manifest.partitions.keys() & matching([name], manifest.partitions, regex=regex):
            raise UnknownTopic(f"the backup has no topic {name!r}{did_you_mean(name, manifest.partitions)}")
    return matching(names, manifest.partitions, regex=regex)


def _verify(
    directory: BackupDirectory, manifest: Manifest, topics: list[str] | None, no_progress: bool
) -> dict[str, str]:
    # Tune the allocator, so that the buffer for each read is reused instead of mapped again.
    reuse_freed_memory()
    files = list(manifest.files(topics))
    with _progress("verifying", sum(file.size for file in files), no_progress) as advance:
        problems = directory.problems(files, advance)
    for message in problems.values():
        note(f"flyq: error: {message}")
    return problems


def _describe(directory: BackupDirectory, manifest: Manifest) -> dict[str, Any]:
    return {
        "backup_id": manifest.backup_id,
        "cluster_id": manifest.metadata.cluster_id,
        "created_ms": manifest.created_ms,
        "size_bytes": sum(file.size for file in manifest.files()),
        "topics": [
            {"name": name, "partitions": len(partitions), "size_bytes": sum(p.size for p in partitions)}
            for name, partitions in manifest.partitions.items()
        ],
        "kept_manifests": directory.earlier_manifests(),
    }


def _print_backup(form: str, document: dict[str, Any], outcome: str) -> None:
    if form == JSON:
        emit_json(document)
        return
    emit_table(document["topics"], _COLUMNS)
    created = datetime.fromtimestamp(document["created_ms"] / 1000, UTC)
    print(f"backup of {created:%Y-%m-%d %H:%M:%S} UTC: {format_size(document['size_bytes'])}, {outcome}")
    if document["kept_manifests"]:
        print(f"earlier backups: {', '.join(document['kept_manifests'])}")


def _preview(plan: RestorePlan, form: str) -> dict[str, Any]:
    rows = [
        {
            "name": topic.new.name,
            "partitions": topic.new.partitions,
            "size_bytes": sum(partition.size for partition in topic.partitions),
            "replication_factor": topic.new.replication_factor,
            "min_insync_replicas": topic.min_insync_replicas,
            "already_restored": topic.complete,
        }
        for topic in plan.topics
    ]
    if form != JSON:
        emit_table(rows, _RESTORE_COLUMNS)
    _warn(plan.warnings)
    kinds = "groups", "configs", "users", "tokens", "acls", "quotas"
    added = {"topics": len(plan.pending)} | {kind: len(getattr(plan.additions, kind)) for kind in kinds}
    return {"backup_id": plan.backup_id, "topics": rows, "added": added, "warnings": plan.warnings}


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        note(f"flyq: warning: {warning}")


@contextlib.contextmanager
def _progress(label: str, total: int | None, no_progress: bool) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal, and yield a function that advances the bar by a number of bytes."""
    if no_progress or not sys.stderr.isatty():
        yield lambda size: None
        return
    from rich import progress
    from rich.console import Console

    columns = progress.BarColumn(), progress.DownloadColumn(binary_units=True), progress.TransferSpeedColumn()
    with progress.Progress(label, *columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(label, total=total)
        yield lambda size: bar.advance(task, size)
