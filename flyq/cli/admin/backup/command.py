"""`flyq admin backup`: create, list, verify and restore backups."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from flyq.backup.catalog import default_backup, list_backups, missing_topic, update_guest
from flyq.backup.creating.create import BackupRun
from flyq.backup.directory import MANIFEST, BackupDirectory, manifest_name
from flyq.backup.from_store.chain import HISTORIES
from flyq.backup.from_store.manifest import StoreOptions
from flyq.backup.location import open_storage
from flyq.backup.manifest import Manifest
from flyq.backup.operations import opened
from flyq.backup.restoring.access_plan import acl_text
from flyq.backup.restoring.execution import RestoreRun
from flyq.backup.restoring.fallback import fallback_advice
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan, TopicPlan
from flyq.backup.restoring.steps import Choice, Reporter, announcement, open_restore, store_request
from flyq.backup.retention import Retention, as_options
from flyq.cli.admin.backup.compare import compare
from flyq.cli.common.options import (
    confirm,
    dry_run_option,
    format_option,
    matching,
    option_duration_ms,
    parse_configs,
    parse_topic_configs,
    progress_option,
    regex_option,
    target_options,
    topics_argument,
    yes_option,
)
from flyq.cli.common.output import JSON, Column, emit, emit_json, emit_table, note
from flyq.client.bulk.remote import Remote
from flyq.host.allocator import reuse_freed_memory, use_one_heap
from flyq.host.clock import SystemClock
from flyq.model.errors import CorruptState, FlyqError, UsageError
from flyq.model.limits import MAX_BROKERS
from flyq.model.settings.config_input import normalize_topic_config
from flyq.model.units import format_size
from flyq.program.exit_codes import EXIT_CODES, FAILED, OK, PARTLY_FAILED
from flyq.program.runtime import Target, run_async

if TYPE_CHECKING:
    from flyq.client.api import Client


def _format_time(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


_LIST_COLUMNS = (
    Column("BACKUP", "backup_id"),
    Column("CREATED", "created_ms", _format_time),
    Column("TOPICS", "topics", lambda topics: str(len(topics)), number=True),
    Column("SIZE", "size_bytes", format_size, number=True),
    Column("HELD", "held", lambda held: "yes" if held else "no"),
    Column("CLUSTER", "cluster_id"),
    Column("CONFIRMED", "unconfirmed", lambda unconfirmed: "no" if unconfirmed else "yes"),
)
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

_directory_argument = click.argument("path", metavar="LOCATION")
_manifest_option = click.option(
    "--manifest",
    "name",
    default=MANIFEST,
    metavar="NAME",
    help="Use the backup that has this manifest file. `--manifest manifest-ID` is the same as `--backup ID`.",
)
_backup_option = click.option(
    "--backup", "backup_id", metavar="ID", help="Use this backup, as shown by `backup list`.  [default: the latest]"
)


@click.group(epilog=EXIT_CODES)
def backup() -> None:
    """Create, list, verify and restore backups.

    LOCATION is a directory, or a URL: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. URLs require
    the cloud extra, and take their credentials from the provider's environment variables.
    """


backup.add_command(compare)


@backup.command(epilog=EXIT_CODES)
@_directory_argument
@click.option("--full", is_flag=True, help="Copy all records again, for example to repair a damaged backup.")
@click.option("--keep", type=click.IntRange(1), metavar="N", help="Keep the newest N backups, including this one.")
@click.option("--keep-for", metavar="DURATION", help="Keep each backup for this long after the next one replaced it.")
@click.option("--take-over", is_flag=True, help="Confirm that this cluster is the owner of LOCATION.")
@click.option(
    "--erase-deleted",
    is_flag=True,
    help="Leave no deleted record in LOCATION: copy all records again, and remove every earlier backup.",
)
@dry_run_option
@yes_option
@progress_option
@format_option
@target_options
def create(
    path: str,
    full: bool,
    keep: int | None,
    keep_for: str | None,
    take_over: bool,
    erase_deleted: bool,
    dry_run: bool,
    yes: bool,
    no_progress: bool,
    form: str,
    target: Target,
) -> None:
    """Add a backup of a running cluster to LOCATION, and remove expired backups.

    Requires a superuser. If the command fails, the earlier backups remain valid. A backup is kept if --keep or
    --keep-for keeps it. LOCATION stores these options, which are 3 and 7d at first. If neither is given, the stored
    ones apply, and the last backup of a deleted topic is kept too.

    \b
    Examples:
      flyq admin backup create /backups/flyq
      flyq admin backup create s3://backups/flyq --keep-for 30d
    """
    keep_for_ms = None if keep_for is None else option_duration_ms("--keep-for", keep_for, could_mean_months=True)
    retention = Retention(keep, keep_for_ms)
    storage = open_storage(path)  # refuse an invalid location before connecting
    if erase_deleted and not dry_run:
        confirm(f"Remove every earlier backup in {storage.path}?", yes=yes)
    use_one_heap()  # otherwise each upload thread keeps its freed buffers
    new_run = partial(
        BackupRun,
        full=full,
        retention=retention,
        take_over=take_over,
        erase_deleted=erase_deleted,
    )

    async def run(client: Client) -> dict[str, Any]:
        async with opened(path, write=not dry_run, on_retry=_warn_of) as directory:
            with _progress("copying", None, no_progress or dry_run) as advance:
                job = await asyncio.to_thread(new_run, Remote(client), directory, advance)
                return await _back_up(job, directory, dry_run)

    document = target.run(run)
    _warn(document["warnings"])
    if dry_run:
        emit(form, document, document["topics"], _COLUMNS[:2])
    else:
        _print_backup(form, document, f"{format_size(document['copied_bytes'])} copied")
    if form != JSON:
        given = "--erase-deleted" if erase_deleted else "--keep 1" if retention == Retention(1) else None
        _print_removals(document, "would remove" if dry_run else "removed", given)


@backup.command("list", epilog=EXIT_CODES)
@_directory_argument
@format_option
def list_command(path: str, form: str) -> int:
    """List the backups in LOCATION, newest first, without a cluster.

    SIZE includes the data that a backup shares with others. A held backup may have the only copy of a deleted topic
    or a truncated partition. The backups of a restored cluster are unconfirmed until it passes --take-over.

    \b
    Examples:
      flyq admin backup list /backups/flyq
    """
    directory = BackupDirectory(path, _warn_of)
    errors: list[FlyqError] = []
    with directory.opened():
        backups = list(list_backups(directory, errors.append))
    if errors and not backups:
        raise errors[0]
    rows = [
        {key: value for key, value in asdict(info).items() if key not in ("warnings", "removed")} for info in backups
    ]
    emit(form, {"backups": rows}, rows, _LIST_COLUMNS)
    for error in errors:
        note(f"flyq: error: {error.message}")
    return FAILED if errors else OK


@backup.command(epilog=EXIT_CODES)
@_directory_argument
@_backup_option
@_manifest_option
@progress_option
@format_option
def verify(path: str, backup_id: str | None, name: str, no_progress: bool, form: str) -> int:
    """Check every file of a backup, without a cluster.

    \b
    Examples:
      flyq admin backup verify /backups/flyq
    """
    directory = BackupDirectory(path, _warn_of)
    with directory.opened():
        manifest = _read_manifest(directory, backup_id, name)
        if manifest.history is None:
            update_guest(directory, manifest)
        if manifest.guest and form != JSON:
            _warn_of(f"this backup is unconfirmed: a restore uses it only with --backup {manifest.backup_id}")
        problems = _verify(directory, manifest, no_progress)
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
@click.option("--rename", "renames", multiple=True, metavar="OLD=NEW", help="Restore a topic under another name.")
@click.option("--replace", is_flag=True, help="Replace existing topics, and keep their records in NAME.replaced-ID.")
@click.option("--standby", is_flag=True, help="Copy only the new records, and leave the topics closed for a failover.")
@click.option(
    "--include-revoked",
    is_flag=True,
    help="Also restore the users, tokens and ACLs that this cluster has deleted since the backup.",
)
@click.option(
    "--allow-open-access",
    is_flag=True,
    help="Restore although the original cluster enforced ACLs and this one does not, so anyone can read the topics.",
)
@click.option("--allow-expired", is_flag=True, help="Restore although the topics' retention will delete old records.")
@click.option(
    "--offset-gap",
    type=int,
    default=0,
    metavar="N",
    help="Leave N offsets unused in each partition, so that new records do not take those of lost ones. "
    "Has no effect with --standby.",
)
@click.option(
    "--store-topic",
    "store_topics",
    multiple=True,
    metavar="DIRECTORY=NAME[:PARTITIONS]",
    help="Name the topic in a directory of a remote store, if the store lacks that name or has it twice.",
)
@click.option(
    "--history",
    type=click.Choice(HISTORIES),
    help="Which records to restore if a recovery has left two histories of a partition in a remote store.",
)
@click.option("--skip-object", "skipped", multiple=True, metavar="NAME", help="Leave out an object of a remote store.")
@click.option(
    "--skip-precheck",
    is_flag=True,
    help="Do not download a remote store to verify it first. Objects are still verified as they are restored.",
)
@_backup_option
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
    renames: tuple[str, ...],
    replace: bool,
    standby: bool,
    include_revoked: bool,
    allow_open_access: bool,
    allow_expired: bool,
    offset_gap: int,
    store_topics: tuple[str, ...],
    history: str | None,
    skipped: tuple[str, ...],
    skip_precheck: bool,
    backup_id: str | None,
    name: str,
    dry_run: bool,
    yes: bool,
    no_progress: bool,
    form: str,
    target: Target,
) -> int:
    """Restore a backup, or some of its topics, into a running cluster.

    Requires a superuser, and never overwrites data. If it is interrupted, run it again. Unless topics are named,
    existing topics that have never had a record are replaced. Without --backup, unconfirmed backups are skipped.
    On a standby, it reads only what is missing, and opens the topics unless --standby is given.

    LOCATION can also be the remote store of tiered topics, which is only read. Its cluster need not exist.

    \b
    Examples:
      flyq admin backup restore /backups/flyq
      flyq admin backup restore /backups/flyq orders -c retention.ms=-1
      flyq admin backup restore /backups/flyq orders --rename orders=orders-old
      flyq admin backup restore s3://backups/flyq --standby --yes
    """
    directory, overrides = BackupDirectory(path, _warn_of), normalize_topic_config(parse_topic_configs(configs))
    rename, access = parse_configs(renames, "--rename"), not names if access is None else access
    options = RestoreOptions(
        None,
        replication_factor,
        overrides,
        access,
        rename,
        replace,
        standby,
        include_revoked,
        offset_gap,
        allow_open_access,
        allow_expired=allow_expired,
    )
    options.check()
    supplied = parse_configs(store_topics, "--store-topic")
    store = StoreOptions(
        supplied, history, skipped, lambda pattern, found: matching([pattern], found, regex=regex), skip_precheck
    )
    request = store_request(names, options, store, names_backup=backup_id is not None or name != MANIFEST)
    choose = partial(_choose_backup, directory, backup_id, name, options, names, regex=regex)
    use_one_heap()  # otherwise each reading thread keeps its freed buffers
    reuse_freed_memory()
    reporter = _TerminalReporter(form, dry_run=dry_run, yes=yes, no_progress=no_progress)
    with directory.opened():
        steps = open_restore(directory, choose, request, reporter)
        plan, job = run_async(steps.run(target.connect))
    reporter.print_result(plan, job)
    return PARTLY_FAILED if job.failures else OK


def _choose_backup(
    directory: BackupDirectory,
    backup_id: str | None,
    manifest_file: str,
    options: RestoreOptions,
    names: tuple[str, ...],
    *,
    regex: bool,
) -> Choice:
    if backup_id is None and manifest_file == MANIFEST:
        manifest, warnings = default_backup(directory)
    else:
        manifest, warnings = _read_manifest(directory, backup_id, manifest_file), []
    topics = _select_topics(directory, manifest, names, regex) if names else None
    return Choice(manifest, options._replace(topics=topics), warnings)


async def _back_up(job: BackupRun, directory: BackupDirectory, dry_run: bool) -> dict[str, Any]:
    document: dict[str, Any]
    if dry_run:
        metadata = await job.preview(SystemClock().wall_ms())
        # A backup skips any topic that is itself only partly restored from a backup.
        rows = [{"name": t.name, "partitions": t.partitions} for t in metadata.topics if not t.incomplete]
        document = {"result": "would back up", "cluster_id": metadata.cluster_id, "topics": rows}
    else:
        manifest = await job.run(SystemClock().wall_ms())
        document = _describe(directory, manifest) | {"result": "backed up", "copied_bytes": job.copied_bytes}
    return document | {
        "retention": None if job.stored_retention is None else as_options(job.stored_retention),
        "removed": [
            {"backup_id": b.backup_id, "replaced_ms": b.replaced_ms, "held": b.is_sole_copy} for b in job.removed
        ],
        "warnings": job.warnings,
    }


def _print_removals(document: dict[str, Any], verb: str, given: str | None) -> None:
    """Print the retention and what it removes. `given` is an option that can override the stored retention."""
    retention = document["retention"] or "not set"
    if given not in (None, retention):
        if sys.stdout.isatty():
            retention = f"{given} for this run, then {retention}"
        else:  # scripts read the stored retention from standard output
            note(f"{given} decides what this run removes; the retention below applies to later runs")
    print(f"retention: {retention}; {verb} {len(document['removed'])} backup(s)")
    for entry in document["removed"]:
        held = " (held)" if entry["held"] else ""
        print(f"  {entry['backup_id']}{held}, the latest until {_format_time(entry['replaced_ms'])}")


class _TerminalReporter(Reporter):
    """Prints a restore's preview and progress, and asks for confirmation."""

    def __init__(self, form: str, *, dry_run: bool, yes: bool, no_progress: bool) -> None:
        self._form, self._dry_run, self._yes, self._no_progress = form, dry_run, yes, no_progress

    def verifying(self, size: int) -> contextlib.AbstractContextManager[Callable[[int], None]]:
        return _progress("verifying", size, self._no_progress)

    def warn(self, message: str) -> None:
        _warn_of(message)

    def damaged(self, problems: list[str], advice: str) -> CorruptState:
        _print_errors(problems)
        return CorruptState(f"the backup is damaged; nothing was restored{advice}")

    def approve(self, plan: RestorePlan) -> bool:
        if self._form != JSON:
            emit_table(_topic_rows(plan), _RESTORE_COLUMNS)
        if self._form != JSON or not (self._yes or self._dry_run):
            for line in announcement(plan):
                note(line)
        _warn(plan.warnings + plan.restarts)
        if not self._dry_run:
            where = f"{'standby ' if plan.standby else ''}cluster {plan.additions.cluster_id}"
            confirm(f"Restore {len(plan.pending)} topic(s) into {where}?", yes=self._yes)
        return not self._dry_run

    @contextlib.contextmanager
    def restoring(self, plan: RestorePlan, job: RestoreRun) -> Iterator[Callable[[int], None]]:
        try:
            with _progress("restoring", _missing_bytes(plan.pending), self._no_progress) as advance:
                yield advance
        except BaseException as error:
            if plan.from_store:
                if not isinstance(error, CorruptState):  # that has its own advice
                    restart = "" if plan.replace else "; if they have changed, first delete the incomplete topics"
                    _warn_of(f"the restore is incomplete; run it again, which continues with the same objects{restart}")
            elif not plan.standby:
                # A scheduled backup may become the latest in the meantime, and it would lack the closed topics.
                _warn_of(f"the restore is incomplete; to continue, run it again with --backup {plan.backup_id}")
            raise
        finally:
            _warn(job.warnings)

    def print_result(self, plan: RestorePlan, job: RestoreRun) -> None:
        done = [topic for topic in plan.pending if topic.new.name not in job.failures]
        kinds = "groups", "configs", "users", "tokens", "acls", "quotas"
        added = {"topics": len(done)} | {kind: len(getattr(plan.additions, kind)) for kind in kinds}
        result = "would restore" if self._dry_run else "restored"
        _print_errors(f"topic {name}: {message}" for name, message in job.failures.items())
        if self._form == JSON:
            document = {"result": result, "backup_id": plan.backup_id, "topics": _topic_rows(plan), "added": added}
            emit_json(document | _restore_details(plan, job))
        elif plan.standby:
            print(f"{result} as a standby: topics {len(done)}, from {format_size(_missing_bytes(done))} of files")
        else:
            print(f"{result}: " + ", ".join(f"{kind} {count}" for kind, count in added.items()))


def _read_manifest(directory: BackupDirectory, backup_id: str | None, name: str) -> Manifest:
    if name == MANIFEST:
        return directory.read_backup(backup_id)
    if backup_id is not None:
        raise UsageError("--backup and --manifest cannot be combined")
    return directory.read_manifest(name)


def _select_topics(directory: BackupDirectory, manifest: Manifest, names: tuple[str, ...], regex: bool) -> list[str]:
    for name in names:
        if not manifest.partitions.keys() & matching([name], manifest.partitions, regex=regex):
            raise missing_topic(directory, manifest, name)
    return matching(names, manifest.partitions, regex=regex)


def _verify(directory: BackupDirectory, manifest: Manifest, no_progress: bool) -> dict[str, str]:
    # Tune the allocator, so that the buffer for each read is reused instead of mapped again.
    reuse_freed_memory()
    files = list(manifest.files())
    with _progress("verifying", sum(file.size for file in files), no_progress) as advance:
        problems = directory.problems(files, advance)
    _print_errors(problems.values())
    if problems and (advice := fallback_advice(directory, manifest, problems)):
        _print_errors([f"the backup is damaged{advice}"])
    return problems


def _describe(directory: BackupDirectory, manifest: Manifest) -> dict[str, Any]:
    history = manifest.history
    kept = directory.earlier_manifests() if history is None else [manifest_name(b.backup_id) for b in history]
    return {
        "backup_id": manifest.backup_id,
        "cluster_id": manifest.metadata.cluster_id,
        "created_ms": manifest.created_ms,
        "size_bytes": sum(file.size for file in manifest.files()),
        "topics": [
            {"name": name, "partitions": len(partitions), "size_bytes": sum(p.size for p in partitions)}
            for name, partitions in manifest.partitions.items()
        ],
        "kept_manifests": kept,
        "unconfirmed": bool(manifest.guest),
    }


def _print_backup(form: str, document: dict[str, Any], outcome: str) -> None:
    if form == JSON:
        emit_json(document)
        return
    emit_table(document["topics"], _COLUMNS)
    print(f"backup of {_format_time(document['created_ms'])}: {format_size(document['size_bytes'])}, {outcome}")
    if document["kept_manifests"]:
        print(f"earlier backups: {len(document['kept_manifests'])}; `flyq admin backup list` shows them")


def _topic_rows(plan: RestorePlan) -> list[dict[str, Any]]:
    return [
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


def _missing_bytes(topics: list[TopicPlan]) -> int:
    return sum(file.size for topic in topics for file in topic.all_missing_files)


def _restore_details(plan: RestorePlan, job: RestoreRun) -> dict[str, Any]:
    return {
        "warnings": plan.warnings + job.warnings,
        "created_ms": plan.created_ms,
        "age_ms": plan.age_ms,
        "access": {
            "users": [user.name for user in plan.additions.users],
            "tokens": [{"token_id": token.token_id, "user": token.user} for token in plan.additions.tokens],
            "acls": [acl_text(acl) for acl in plan.additions.acls],
        },
        "standby": plan.standby,
        "missing_bytes": _missing_bytes(plan.pending),
        "failed": [{"name": name, "message": message} for name, message in job.failures.items()],
    }


def _print_errors(messages: Iterable[str]) -> None:
    for message in messages:
        note(f"flyq: error: {message}")


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        _warn_of(warning)


def _warn_of(warning: str) -> None:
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
