"""`flyq admin import-kafka --finish --source-lost`."""

from __future__ import annotations

from typing import Any

from flyq.cli.admin.import_kafka.output import (
    WHOLE_RUN,
    exit_code_after,
    print_messages,
    print_problems,
    print_tables,
    report_fields,
)
from flyq.cli.common.options import confirm
from flyq.cli.common.output import JSON, PARTITION_ID_COLUMNS, Column, emit_json, note, yes_no
from flyq.kafka_import.lost_plan import GroupStart, seen_log
from flyq.kafka_import.lost_run import LostSourceRun
from flyq.kafka_import.plan import PartitionCopy, TopicCopy
from flyq.kafka_import.settings import PARTITIONER
from flyq.model.errors import FlyqError
from flyq.model.inputs.times import format_time_ms
from flyq.program.exit_codes import FAILED, OK


def _offset_count(partitions: list[dict[str, Any]]) -> str:
    return f"{sum(partition['flyq_end'] - partition['flyq_start'] for partition in partitions):,}"


_TABLES = {
    "topics": (
        Column("TOPIC", "name"),
        Column("PARTITIONS", "partitions", lambda partitions: str(len(partitions)), number=True),
        Column("OFFSETS IN FLYQ", "partitions", _offset_count, number=True),
        Column("LAST SEEN IN KAFKA", "seen_at_ms", format_time_ms),
        Column("OPEN", "open", yes_no),
        Column("PARTITIONER", "partitioner"),
    ),
    "offsets": (
        Column("GROUP", "group"),
        *PARTITION_ID_COLUMNS,
        Column("LAST SEEN IN KAFKA", "kafka_offset", number=True),
        Column("STARTS AT", "offset", number=True),
    ),
}


async def finish_without_source(job: LostSourceRun, form: str, *, dry_run: bool, yes: bool) -> int:
    """Say what is missing, ask, and open the topics. Return the exit code."""
    report = job.report
    try:
        await job.plan()
    except FlyqError as error:
        note(f"flyq: error: {error.message}")
        return exit_code_after(error)
    _print_plan(job, form)  # even with --yes, because a later run no longer reports the topics that are open
    if (closed := job.closed_topics()) and not (dry_run or report.problems):
        question = f"Open {len(closed)} topic(s) without what is listed above?"
        confirm(f"{question} No more records can be imported into them, even if Kafka returns.", yes=yes)
        try:
            await job.execute()
        except FlyqError as error:
            report.fail(WHOLE_RUN, error)
        print_problems(report)
    result = "failed" if report.problems else "would finish" if dry_run else "finished"
    if form == JSON:
        emit_json({"result": result, **_document(job)})
    elif dry_run:
        print(f"{result}: nothing was changed")
    else:
        still_closed = len(job.closed_topics())
        print(f"{result}: {len(closed) - still_closed} topic(s) were opened, and {still_closed} stay closed")
    if WHOLE_RUN in report.problems:
        return exit_code_after(report.problems[WHOLE_RUN])
    return FAILED if report.problems else OK


def _print_plan(job: LostSourceRun, form: str) -> None:
    if form == JSON:
        for omission in job.report.omissions:
            note(f"flyq: not carried over: {omission.kind}: {omission.name}: {omission.reason}")
    else:
        print_tables(_document(job), _TABLES)
    print_messages(job.report)


def _document(job: LostSourceRun) -> dict[str, Any]:
    return {
        "topics": list(map(_topic_row, job.topics)),
        "offsets": list(map(_offset_row, job.starts)),
        **report_fields(job.report),
    }


def _topic_row(topic: TopicCopy) -> dict[str, Any]:
    return {
        "name": topic.name,
        "open": topic.is_open,
        "seen_at_ms": topic.state.seen.at_ms if topic.state.seen else None,
        "partitioner": topic.new.configs.get(PARTITIONER) or topic.state.partitioner or None,
        "partitions": list(map(_partition_row, topic.partitions)),
    }


def _partition_row(copy: PartitionCopy) -> dict[str, Any]:
    log = seen_log(copy)
    return {
        "partition": copy.tp.partition,
        "kafka_start": log.start if log else None,
        "kafka_end": log.end if log else None,
        "flyq_start": copy.start,
        "flyq_end": copy.end,
    }


def _offset_row(start: GroupStart) -> dict[str, Any]:
    return {
        "group": start.group,
        "share": start.share,
        "topic": start.tp.topic,
        "partition": start.tp.partition,
        "kafka_offset": start.kafka_offset,
        "offset": start.offset,
    }
