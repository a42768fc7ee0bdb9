"""`flyq admin import-kafka`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.admin.import_kafka.output import WHOLE_RUN, exit_code_after, print_messages, print_tables, report_fields
from flyq.cli.admin.import_kafka.source_lost import finish_without_source
from flyq.cli.common.documents import read_file
from flyq.cli.common.options import (
    change_options,
    confirm,
    matching,
    parse_topic_configs,
    progress_option,
    regex_option,
    target_options,
    topics_argument,
)
from flyq.cli.common.output import JSON, Column, emit_json, note, yes_no
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.host.allocator import use_one_heap
from flyq.host.clock import SystemClock
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.lost_run import LostSourceRun
from flyq.kafka_import.plan import TopicCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.run import ImportRun, Options
from flyq.kafka_import.source.cluster import KAFKA_PORT, Source
from flyq.kafka_import.source.properties import parse_properties
from flyq.kafka_import.source.security import Security, load_security
from flyq.kafka_import.state import StateFile
from flyq.model.errors import ConfigError, FlyqError, UnknownGroup, UnknownTopic, UsageError
from flyq.model.limits import MAX_BROKERS
from flyq.model.nearest import did_you_mean
from flyq.model.settings.config_input import normalize_topic_config
from flyq.model.units import format_size
from flyq.program.exit_codes import EXIT_CODES, FAILED, OK, PARTLY_FAILED
from flyq.program.runtime import Target

if TYPE_CHECKING:
    from flyq.client.api import Client


def _offset_count(side: str, partitions: list[dict[str, Any]]) -> str:
    return f"{sum(p[f'{side}_end'] - p[f'{side}_start'] for p in partitions if p[f'{side}_end'] is not None):,}"


_TOPIC_COLUMNS = (
    Column("TOPIC", "name"),
    Column("PARTITIONS", "partitions", lambda partitions: str(len(partitions)), number=True),
    Column("ACTION", "action"),
    Column("OFFSETS IN KAFKA", "partitions", partial(_offset_count, "kafka"), number=True),
    Column("IN FLYQ", "partitions", partial(_offset_count, "flyq"), number=True),
    Column("BEHIND", "behind", "{:,}".format, number=True),
    Column("OPEN", "open", yes_no),
    Column("PARTITIONER", "settings", lambda settings: settings.get("partitioner", "-")),
)
_GROUP_COLUMNS = (
    Column("GROUP", "name"),
    Column("TYPE", "share", lambda share: "share" if share else "consumer"),
    Column("OFFSETS", "offsets", number=True),
    Column("MEMBERS IN KAFKA", "active", yes_no),
)
_TABLES = {"topics": _TOPIC_COLUMNS, "groups": _GROUP_COLUMNS}


@click.command("import-kafka", epilog=EXIT_CODES)
@click.argument("source")
@topics_argument
@click.option("--exclude-topic", multiple=True, metavar="NAME", help="Leave out this topic.")
@click.option("--group", multiple=True, metavar="NAME", help="Copy only these groups' offsets.")
@click.option("--exclude-group", multiple=True, metavar="NAME", help="Leave out this group.")
@regex_option
@click.option("--command-config", metavar="FILE", help="Kafka's client.properties, for TLS and SASL.")
@click.option("--state", default="flyq-import.json", show_default=True, metavar="FILE", help="State for later runs.")
@click.option("--replication-factor", type=click.IntRange(1, MAX_BROKERS), metavar="N", help="Replicas of new topics.")
@click.option("-c", "configs", multiple=True, metavar="KEY=VALUE", help="Override a setting of the selected topics.")
@click.option("--finish", is_flag=True, help="Also copy group offsets, and open the topics.")
@click.option("--allow-unfinished-jobs", is_flag=True, help="Finish although share groups would repeat jobs.")
@click.option("--allow-other-schemas", is_flag=True, help="Copy records whose schema ids FlyQ lacks or uses otherwise.")
@click.option("--check-records", is_flag=True, help="Decode every record, besides verifying checksums.")
@click.option("--source-lost", is_flag=True, help="With --finish: open the copies without what only Kafka had.")
@click.option("--from-start", multiple=True, metavar="GROUP", help="With --source-lost: a group with unknown offsets.")
@click.option("--allow-unknown-groups", is_flag=True, help="With --source-lost: let unlisted groups skip records.")
@change_options
@progress_option
@target_options
def import_kafka(source: str, dry_run: bool, yes: bool, form: str, target: Target, **flags: Any) -> int:
    """Copy topics and group offsets from the Kafka brokers SOURCE, at the same offsets.

    Requires a superuser, and never writes to Kafka. Repeat it while Kafka is in use. Then stop Kafka's clients, and
    run it with --finish.

    \b
    Examples:
      flyq admin import-kafka kafka:9092 --dry-run
      flyq admin import-kafka kafka:9093 --command-config client.properties --finish
      flyq admin import-kafka kafka:9092 --finish --source-lost --dry-run
    """
    options, state = _options(flags), StateFile(flags["state"])
    addresses, security = parse_bootstrap(source, KAFKA_PORT), _security(flags["command_config"])
    kafka = Source(addresses, security, target.settings.timeout_ms / 1000)
    use_one_heap()  # otherwise each thread keeps its freed buffers

    async def run(client: Client) -> int:
        job = ImportRun(kafka, Destination(client), state, options, SystemClock())
        with closing(kafka):
            try:
                await job.plan()
            except FlyqError as error:
                note(f"flyq: error: {error.message}")
                if error.retriable and job.has_closed_copies:
                    note("if Kafka is lost for good, `--finish --source-lost --dry-run` shows what the copy lacks")
                return exit_code_after(error)
            if not (dry_run or yes) and job.changed_topics():
                _ask(job, form, options.finish)
            try:
                with _progress(job.report, flags["no_progress"] or dry_run) as on_progress:
                    await (job.preview() if dry_run else job.execute(on_progress))
            except FlyqError as error:
                job.report.fail(WHOLE_RUN, error)
        return _conclude(job, kafka.cluster_id, form, dry_run=dry_run, finish=options.finish)

    async def run_without_source(client: Client) -> int:
        with closing(kafka):
            job = LostSourceRun(kafka, Destination(client), state, options)
            return await finish_without_source(job, form, dry_run=dry_run, yes=yes)

    with state.opened(write=not dry_run):
        return target.run(run_without_source if flags["source_lost"] else run)


def _options(flags: dict[str, Any]) -> Options:
    if flags["source_lost"] and not flags["finish"]:
        raise UsageError("--source-lost needs --finish; add --dry-run to see what is missing")
    if (flags["from_start"] or flags["allow_unknown_groups"]) and not flags["source_lost"]:
        raise UsageError("--from-start and --allow-unknown-groups need --source-lost")
    warn_once, lister = cache(note), flags["state"] if flags["source_lost"] else "Kafka"

    def matches(name: str, known: list[str]) -> set[str]:
        return set(matching([name], known, regex=flags["regex"])).intersection(known)

    def select(kind: str, wanted: Sequence[str], known: list[str]) -> list[str]:
        chosen = set() if wanted else set(known)
        for name in wanted:
            if not (found := matches(name, known)):
                error = UnknownTopic if kind == "topic" else UnknownGroup
                raise error(f"{lister} lists no {kind} to import that matches {name!r}{did_you_mean(name, known)}")
            chosen |= found
        for name in flags[f"exclude_{kind}"]:
            if not (found := matches(name, known)):
                warn_once(f"flyq: warning: --exclude-{kind} {name!r} matches nothing{did_you_mean(name, known)}")
            chosen -= found
        return sorted(chosen)

    return Options(
        partial(select, "topic", flags["names"]),
        partial(select, "group", flags["group"]),
        flags["replication_factor"] or 0,
        normalize_topic_config(parse_topic_configs(flags["configs"])),
        named_topics=flags["names"],
        named_groups=bool(flags["group"]),
        finish=flags["finish"],
        allow_unfinished_jobs=flags["allow_unfinished_jobs"],
        allow_other_schemas=flags["allow_other_schemas"],
        check_records=flags["check_records"],
        from_start=flags["from_start"],
        allow_unknown_groups=flags["allow_unknown_groups"],
    )


def _security(path: str | None) -> Security:
    if path is None:
        return Security()
    data = read_file(path)
    try:
        return load_security(parse_properties(data))
    except FlyqError as error:
        raise ConfigError(f"{path}: {error.message}") from None


def _ask(job: ImportRun, form: str, finish: bool) -> None:
    if sys.stdin.isatty():
        if form != JSON:
            print_tables(_document(job), _TABLES)
        print_messages(job.report)
    question = f"Copy {len(job.closed_topics())} topic(s) from Kafka"
    if not job.closed_topics():
        question = f"Import the missing offsets of {len(job.groups)} group(s)?"
    elif finish:
        left_out = sum(omission.kind == "group" for omission in job.report.omissions)
        question += f", leave out the offsets of {left_out} group(s)" if left_out else ""
        question += ", and open the topics? No more records can be imported into them afterwards."
    else:
        question += "?"
    confirm(question, yes=False)


def _conclude(job: ImportRun, cluster_id: str, form: str, *, dry_run: bool, finish: bool) -> int:
    """Print the outcome, and return the exit code."""
    report, document, closed = job.report, _document(job), sum(not topic.is_open for topic in job.topics)
    result = ("would finish" if finish else "would copy") if dry_run else "copied" if closed else "finished"
    result = "failed" if report.problems else result
    if form == JSON:
        emit_json({"result": result, "source_cluster_id": cluster_id, **document})
    else:
        print_tables(document, _TABLES)
        copied = f"{report.copied_records:,} new record(s), {format_size(report.copied_bytes)}"
        rest = f"; {closed} topic(s) stay closed until a run with --finish succeeds" if closed else ""
        print(f"{result}: nothing was changed" if dry_run else f"{result}: {copied}{rest}", flush=True)
    print_messages(report)
    if WHOLE_RUN in report.problems:
        return exit_code_after(report.problems[WHOLE_RUN])
    if not report.problems:
        return OK
    return PARTLY_FAILED if job.closed_topics() and not finish else FAILED


def _document(job: ImportRun) -> dict[str, Any]:
    report = job.report
    return {
        "copied_records": report.copied_records,
        "copied_bytes": report.copied_bytes,
        "topics": list(map(_topic_row, job.topics)),
        "groups": [
            {"name": group.name, "share": group.share, "active": group.active, "offsets": len(group.offsets)}
            for group in job.groups
        ],
        **report_fields(report),
    }


def _topic_row(topic: TopicCopy) -> dict[str, Any]:
    return {
        "name": topic.name,
        "action": topic.action.value,
        "open": topic.is_open,
        "settings": topic.new.configs,
        "behind": sum(copy.behind for copy in topic.partitions),
        "partitions": [
            {
                "partition": copy.tp.partition,
                "kafka_start": copy.kafka.start if copy.kafka else None,
                "kafka_end": copy.kafka.end if copy.kafka else None,
                "flyq_start": copy.start,
                "flyq_end": copy.end,
            }
            for copy in topic.partitions
        ],
    }


@contextmanager
def _progress(report: Report, hidden: bool) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar on a terminal, and yield a function that takes the offsets done and their total."""
    if hidden or not sys.stderr.isatty():
        yield lambda done, total: None
        return
    from rich import progress
    from rich.console import Console

    columns = progress.BarColumn(), progress.TaskProgressColumn(), "{task.description}", progress.TimeRemainingColumn()
    with progress.Progress("copying", *columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=None)

        def show(done: int, total: int) -> None:
            copied = f"{report.copied_records:,} records, {format_size(report.copied_bytes)}"
            bar.update(task, completed=done, total=total, description=copied)

        yield show
