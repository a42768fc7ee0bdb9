"""Admin operations on dead letters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from flyq.client.admin.base import BaseAdmin
from flyq.client.admin.executor import operator_action
from flyq.client.arguments import checked_methods
from flyq.model.dead_letters import letter_position
from flyq.model.errors import UsageError, error_from_code
from flyq.model.inputs.reasons import check_reason
from flyq.model.messages import dead_letters as dl
from flyq.protocol import apis

_SETTLE_SECONDS = 300.0
"""A request first reads the waiting letters, of which there can be millions."""


@checked_methods
class DeadLetterAdmin(BaseAdmin):
    async def replay_dead_letters(
        self,
        topic: str,
        ids: Iterable[str],
        *,
        value: bytes | None = None,
        to: str | None = None,
        groups: dl.ReplayGroups | None = None,
        reason: str = "",
        validate_only: bool = False,
    ) -> dl.Settlement:
        """Write waiting letters back to their source topics. After any error, it is safe to repeat the call.

        Args:
            topic: The dead-letter topic.
            ids: The letters, each as `"PARTITION:OFFSET"`.
            value: A new value for the only letter. It is JSON if the old value has a schema.
            to: Write to this topic instead.
            groups: `"failed"` makes the handlers of other groups skip the records, and `"all"` lets them handle the
                records again. It is required if other groups read the source topic.
            reason: Stored in the receipts and the audit log.
            validate_only: Report what would happen, without changing anything.

        Returns:
            What happened to each letter. Those in `refused` still wait.

        Raises:
            InvalidRequest: `groups` is required, `value` does not fit the schema, or a broker is too old.
            FencedProducer: Another replay or discard of the topic has started on another broker.
        """
        action: dl.Action = "replay" if value is None else "edit"
        request = dl.SettleDeadLettersRequest(topic, action, list(ids), to, groups, reason, validate_only)
        return await self._settle_letters(request, value, dl.Settlement())

    async def discard_dead_letters(
        self, topic: str, ids: Iterable[str], *, reason: str = "", validate_only: bool = False
    ) -> dl.Settlement:
        """Mark letters as no longer waiting. After any error, it is safe to repeat the call.

        Args:
            topic: The dead-letter topic.
            ids: The letters, each as `"PARTITION:OFFSET"`.
            reason: Stored in the receipts and the audit log.
            validate_only: Report what would happen, without changing anything.

        Returns:
            What happened to each letter.

        Raises:
            InvalidRequest: The topic has no dead letters, or a broker is too old.
            FencedProducer: Another replay or discard of the topic has started on another broker.
        """
        request = dl.SettleDeadLettersRequest(topic, "discard", list(ids), reason=reason, dry_run=validate_only)
        return await self._settle_letters(request, None, dl.Settlement())

    async def dead_letter_history(self, topic: str, *, limit: int = 100) -> list[dl.Receipt]:
        """List who replayed or discarded which letters, and why.

        Args:
            topic: The dead-letter topic.
            limit: The most receipts to return.

        Returns:
            The receipts, the newest first.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidRequest: The broker is too old.
        """
        receipts: list[dl.Receipt] = []
        before = None
        while len(receipts) < limit:
            count = min(limit - len(receipts), dl.MAX_RECEIPTS_PER_REQUEST)
            request = dl.DeadLetterHistoryRequest(topic, count, before)
            with operator_action("the history of dead letters"):
                page = await self._executor.read(apis.DEAD_LETTER_HISTORY, request)
            receipts += page.receipts
            if (before := page.next_page) is None:
                break
        return receipts

    async def _settle_letters(
        self, request: dl.SettleDeadLettersRequest, value: bytes | None, total: dl.Settlement
    ) -> dl.Settlement:
        """Send any number of IDs, and add each response to `total`, which shows the progress after an error."""
        check_reason(request.reason, limit=dl.MAX_REASON_LENGTH)
        ids = list(dict.fromkeys("{}:{}".format(*letter_position(text, UsageError)) for text in request.ids))
        while True:
            sent, ids = ids[: dl.MAX_LETTERS_PER_REQUEST], ids[dl.MAX_LETTERS_PER_REQUEST :]
            part = await self._send_settlement(replace(request, ids=sent), value)
            _add(total, part)
            if part.error:
                raise error_from_code(part.error, part.message, part.details)
            included = set(part.settled)
            if not (ids := part.remaining + [letter for letter in ids if letter not in included]):
                return total

    async def _send_settlement(self, request: dl.SettleDeadLettersRequest, value: bytes | None) -> dl.Settlement:
        cluster, api = self._cluster, apis.SETTLE_DEAD_LETTERS
        body = () if value is None else (value,)

        async def attempt() -> dl.Settlement:
            connection = await cluster.any_connection()
            reply = await cluster.request(connection, api, request, api.response, timeout=_SETTLE_SECONDS, body=body)
            return reply[0]

        # If a response is lost, the repeated request reports its letters as `already_settled`.
        with operator_action("settling dead letters"):
            result: dl.Settlement = await cluster.retrying(attempt)
        return result


def _add(total: dl.Settlement, part: dl.Settlement) -> None:
    total.settled += part.settled
    total.records += part.records
    total.already_settled += part.already_settled
    total.missing += part.missing
    total.refused += part.refused
    total.receipts += part.receipts
    total.failed_groups = dict(Counter(total.failed_groups) + Counter(part.failed_groups))
    total.other_groups = dict(Counter(total.other_groups) + Counter(part.other_groups))
    total.kafka_groups = sorted({*total.kafka_groups, *part.kafka_groups})
    total.undecided = total.undecided or part.undecided
