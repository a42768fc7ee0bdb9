"""Counts the deliveries of `flyq produce`, and says which lines a failed load must send again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.output import note
from flyq.cli.common.progress import Progress
from flyq.cli.produce.refused_lines import RefusedLines
from flyq.model.errors import FlyqError, UnknownTopic, UsageError
from flyq.model.refusals import is_content_refusal, message_without_position
from flyq.program.exit_codes import OK, PARTLY_FAILED, UNREACHABLE, exit_code_of

if TYPE_CHECKING:
    from flyq.client.records import RecordMetadata

_MAX_PRINTED_ERRORS = 10


class Outcome:
    """Delivery results. `partitions` maps a partition to [first offset, last offset, record count].

    A signal handler may call `note_where_to_continue`, so a record is pending before and until it is counted.
    """

    def __init__(self, progress: Progress) -> None:
        self.started = 0
        self.produced = 0
        self.failed = 0
        self.first_error: FlyqError | None = None
        self.unreachable_error: FlyqError | None = None
        self.partitions: dict[int, list[int]] = {}
        self.has_read_all = False
        self._refused = RefusedLines()
        self._progress = progress
        self._pending: dict[int, int] = {}
        """The line of each record without a result, by number. Of those that share a result, the first suffices."""
        self._first_failed: tuple[int, int] | None = None
        self._last_line = 0

    def start(self, line: int) -> int:
        """Count a record that is about to be sent, and return its number."""
        self._pending[self.started + 1] = self._last_line = line
        self.started += 1
        return self.started

    def add_pending(self, number: int, line: int) -> None:
        """Expect a call of `succeed` or `fail` for this record."""
        self._pending[number] = line

    def start_many(self, lines: Sequence[int]) -> None:
        """Count records that are about to be sent. Call `add_pending` first."""
        self._last_line = lines[-1]
        self.started += len(lines)

    def succeed(self, number: int, size: int, result: RecordMetadata, count: int = 1) -> None:
        """Count `count` records with consecutive offsets. `number` and `result` are those of the first."""
        self.produced += count
        del self._pending[number]
        first = result.offset
        last = first + count - 1 if first >= 0 else first  # with acks=0, every offset is -1
        offsets = self.partitions.setdefault(result.partition, [first, last, 0])
        offsets[:] = min(offsets[0], first), max(offsets[1], last), offsets[2] + count
        self._progress.add(count, size)

    def fail(self, number: int, error: FlyqError) -> None:
        """Count an error, and print the first few."""
        failed = number, self._pending[number]
        self._first_failed = min(self._first_failed or failed, failed)
        del self._pending[number]
        self.failed += 1
        self.first_error = self.first_error or error
        if exit_code_of(error) == UNREACHABLE:
            self.unreachable_error = error
        elif error.details.get("outcome") != "unknown":
            self._refused.add(*failed)
        if self.failed <= _MAX_PRINTED_ERRORS:
            note(f"flyq: error: {_record(*failed, error)}: {message_with_hint(error)}")

    def note_where_to_continue(self) -> None:
        """Print the first line that is not confirmed. Partitions are independent, so later lines may be written.

        If some are, and every line is either stored or refused, print the refused lines instead.
        """
        if not self.produced:
            return
        first = min(filter(None, (self._first_failed, *self._pending.items())), default=None)
        if first is None:
            note(
                f"flyq: {self.produced} record(s) were written; continue after {_place(self.started, self._last_line)}"
            )
            return
        later = self.produced - (first[0] - 1)
        if later and self.has_read_all and self._refused.count == self.started - self.produced:
            note(
                f"flyq: {self.produced} record(s) were written and {self.failed} were refused; "
                f"correct the cause, and send only {self._refused.describe()}"
            )
            return
        note(
            f"flyq: {self.produced} record(s) were written and {self.started - self.produced} were not confirmed; "
            f"continue from {_place(*first)}" + (f", which repeats at least {later} record(s)" if later else "")
        )

    def written_before(self, fatal_error: FlyqError) -> str:
        """Return the end of the message for invalid input, which says whether running again would repeat records."""
        if not isinstance(fatal_error, UsageError):
            return ""
        if not self.produced:
            return "" if self.started else " (nothing was written)"
        return f" ({self.produced} earlier record(s) were written)"

    def exit_code(self, fatal_error: FlyqError | None) -> int:
        """Return the command's exit code. `fatal_error` is the error that ended it early, if any."""
        error = fatal_error or self.first_error
        if error is None:
            return OK
        return PARTLY_FAILED if self.produced else exit_code_of(error)


def _record(number: int, line: int, error: FlyqError) -> str:
    """Name a failed record, and its line if that must be corrected."""
    return f"record {number} (line {line})" if number != line and is_content_refusal(error) else f"record {number}"


def _place(number: int, line: int) -> str:
    return f"line {line}" if number == line else f"line {line} (record {number})"


def message_with_hint(error: FlyqError) -> str:
    """Return the error's message, with a hint if a command-line option would avoid the error."""
    hint = "; --create-topic creates it" if isinstance(error, UnknownTopic) else ""
    return (message_without_position(error) if is_content_refusal(error) else error.message) + hint
