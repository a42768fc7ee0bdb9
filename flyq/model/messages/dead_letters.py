"""Messages that settle dead letters, and that list the receipts of earlier requests."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from flyq.model.messages.core import Id, Message, Name, Result

MAX_LETTERS_PER_REQUEST = 10_000
MAX_RECEIPTS_PER_REQUEST = 1_000
MAX_REASON_LENGTH = 200

LetterId = Annotated[str, Meta(max_length=28)]
"""A letter's `PARTITION:OFFSET`."""
Action = Literal["replay", "edit", "discard"]
ReplayGroups = Literal["failed", "all"]

# -- settle_dead_letters (110), dead_letter_history (111) -------------------------------------------------


class SettleDeadLettersRequest(Message):
    """Replays or discards waiting letters. Any broker serves it, and repeating it settles no letter twice.

    A replay goes to each letter's source topic, or to `to`. `groups` says who should handle its records: those in which
    they `failed`, or `all`. Without it, the request is refused if the two could differ. With `edit`, the payload is the
    new value of the only letter: JSON if the old value has a schema, and otherwise the bytes to write.

    `only_ids` saves the search for other letters of the same records, if the client knows that there are none.
    """

    topic: Name
    action: Action
    ids: Annotated[list[LetterId], Meta(max_length=MAX_LETTERS_PER_REQUEST)]
    to: Name | None = None
    groups: ReplayGroups | None = None
    reason: Annotated[str, Meta(max_length=MAX_REASON_LENGTH)] = ""
    dry_run: bool = False
    only_ids: bool = False


class ReplayedRecords(Message):
    """Consecutive new records from `offset` on, one for each letter in `ids`."""

    topic: str
    partition: int
    offset: int
    ids: list[str]


class Receipt(Message):
    """Who settled which letters of `topic` in one transaction, and why. It has no keys or values.

    `user` is the principal, and `subject` the claim `sub` of its OAuth token. `groups` is that of the request.
    """

    topic: str
    time_ms: int
    user: str
    action: str
    ids: list[str]
    reason: str = ""
    groups: str | None = None
    records: list[ReplayedRecords] = field(default_factory=list)
    subject: str = ""


class RefusedLetters(Message):
    """Letters that were not settled, for one reason."""

    reason: str
    ids: list[str]


class Settlement(Result):
    """What a request has done or, in a dry run, would do. After an `error`, it has what was committed before.

    Attributes:
        settled: The letters that no longer wait. They include other letters of the replayed records.
        records: The number of records written.
        already_settled: The requested letters that had been settled before.
        missing: The requested IDs that name no letter.
        refused: The requested letters that stay waiting.
        remaining: The requested letters that the broker had no time for. Send them in another request.
        receipts: This request's receipts, and recent ones for `already_settled`.
        failed_groups: The number of records that each group receives, and on which it has failed.
        other_groups: The number of records that each group fetches without having failed on them.
        kafka_groups: Those of `other_groups` that have Kafka clients, which cannot skip a replay.
        undecided: In a dry run, why the request needs `groups`.
    """

    settled: list[str] = field(default_factory=list)
    records: int = 0
    already_settled: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    refused: list[RefusedLetters] = field(default_factory=list)
    remaining: list[str] = field(default_factory=list)
    receipts: list[Receipt] = field(default_factory=list)
    failed_groups: dict[str, int] = field(default_factory=dict)
    other_groups: dict[str, int] = field(default_factory=dict)
    kafka_groups: list[str] = field(default_factory=list)
    undecided: str = ""


class DeadLetterHistoryRequest(Message):
    """Lists a topic's receipts, the newest first. `before` is the previous response's `next_page`."""

    topic: Name
    limit: Annotated[int, Meta(ge=1, le=MAX_RECEIPTS_PER_REQUEST)] = 100
    before: Id | None = None


class DeadLetterHistoryResponse(Message):
    """A page can be short, or empty, although `next_page` is set."""

    receipts: list[Receipt] = field(default_factory=list)
    next_page: int | None = None
