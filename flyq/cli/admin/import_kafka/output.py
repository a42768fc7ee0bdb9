"""The output that all forms of `flyq admin import-kafka` share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from flyq.cli.common.output import Column, emit_table, note
from flyq.cli.common.results import error_document
from flyq.kafka_import.report import Report
from flyq.model.errors import FlyqError, StorageFull
from flyq.program.exit_codes import UNREACHABLE, exit_code_of

WHOLE_RUN = "the import stopped"
"""The name of a problem that ended the run."""
_OMISSION_COLUMNS = (Column("NOT CARRIED OVER", "kind"), Column("NAME", "name"), Column("REASON", "reason"))


def report_fields(report: Report) -> dict[str, Any]:
    return {
        "not_carried_over": [omission._asdict() for omission in report.omissions],
        "problems": [{"name": name, "error": error_document(error)} for name, error in report.problems.items()],
        "warnings": report.warnings,
    }


def print_tables(document: dict[str, Any], tables: Mapping[str, Sequence[Column]]) -> None:
    """Print the lists of `document` that `tables` names, and then what is not carried over."""
    for key, columns in {**tables, "not_carried_over": _OMISSION_COLUMNS}.items():
        if document[key]:
            emit_table(document[key], columns)
            print(flush=True)


def print_messages(report: Report) -> None:
    for warning in report.warnings:
        note(f"flyq: warning: {warning}")
    print_problems(report)


def print_problems(report: Report) -> None:
    for name, error in report.problems.items():
        note(f"flyq: error: {error.message}" if name == WHOLE_RUN else f"flyq: error: {name}: {error.message}")


def exit_code_after(error: FlyqError) -> int:
    """Return the exit code for an error that ended the run."""
    return UNREACHABLE if error.retriable and not isinstance(error, StorageFull) else exit_code_of(error)
