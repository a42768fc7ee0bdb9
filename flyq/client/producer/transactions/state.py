"""Decides which request a transactional producer sends next, and what a response proves (T1, T2). No I/O.

Every commit or abort raises the producer's epoch, so a request for one transaction cannot affect the next transaction.
The outcome of a commit is taken only from a response that proves it: an error says nothing about an earlier attempt
whose response was lost.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from flyq.client.producer.sequences import Identity
from flyq.model.errors import (
    BrokerUnreachable,
    FencedProducer,
    FlyqError,
    InvalidTransactionState,
    OutcomeUnknown,
    TransactionNotReady,
    UnknownTopicId,
    UnknownTransactionalId,
    may_be_written,
)

Request: TypeAlias = Literal["init", "commit", "abort"]
Outcome: TypeAlias = Literal["committed", "aborted", "unknown"]

_RECOVERABLE_CAUSES = ("timeout", "recovery")
"""Reasons for a new epoch after which the producer may continue, because no other producer has replaced it."""
_ABORT_CAUSES = (*_RECOVERABLE_CAUSES, "operator")


class TransactionState:
    """The state of one transactional id, as far as its producer knows.

    Attributes:
        request: The request that must succeed before the next transaction can begin, or None.
        outcome: The outcome of the latest transaction, or None while a commit is undecided. `unknown` is final.
        cause: Why the brokers aborted the latest transaction or refused its commit.
        fatal: The error, if any, after which this producer can begin no more transactions.
    """

    def __init__(self, name: str) -> None:
        self.identity: Identity | None = None
        self.request: Request | None = "init"
        self.outcome: Outcome | None = "aborted"
        self.cause: FlyqError | None = None
        self.fatal: FlyqError | None = None
        self._name = name
        self._may_have_committed = False
        self._abort_refused = False

    def end(self, *, commit: bool) -> None:
        """End the transaction. An abort is certain at once, because only this producer can commit."""
        assert self.request is None and self.fatal is None
        self.request, self.outcome = ("commit", None) if commit else ("abort", "aborted")
        self.cause = None
        self._may_have_committed = self._abort_refused = False

    def succeeded(self, identity: Identity) -> None:
        """Apply the successful response to `request`."""
        if self.outcome is None:
            self.outcome = "committed" if self.request == "commit" else "aborted"
        self.identity, self.request = identity, None

    def failed(self, error: FlyqError) -> bool:
        """Apply the failure of `request`. Return False if sending `request` again now cannot help."""
        if is_temporary(error):
            if self.request == "commit" and not isinstance(error, TransactionNotReady | BrokerUnreachable):
                self._may_have_committed = True
            return True
        if "cluster_replaced" in error.details:
            self.stop(error)
        elif isinstance(error, FencedProducer | UnknownTransactionalId):
            self._epoch_ended(error)
        elif self.request == "init":
            return False
        elif self.request == "commit":
            self._commit_refused(error)
        else:
            self._abort_failed(error)
        return self.fatal is None

    def stop(self, error: FlyqError) -> None:
        """Send no more requests. A commit that may have been applied then stays unknown."""
        if self.outcome is None and not self._may_have_committed:
            self.outcome, self.cause = "aborted", self.cause or error
        elif self.outcome is None:
            self.outcome = "unknown"
            error = OutcomeUnknown(
                f"transactional id {self._name}: the commit was not confirmed, and its outcome can no longer be "
                f"determined: {error.message}. Close the producer and its consumers; new consumers resume at the "
                "offsets that were committed",
                {"outcome": "unknown"},
            )
        self.request, self.fatal = None, self.fatal or error

    def _epoch_ended(self, error: FlyqError) -> None:
        cause = error.details.get("cause")
        if cause in _ABORT_CAUSES:  # an abort ended the epoch, so no earlier commit attempt was applied
            self._may_have_committed = False
        may_continue = cause in _RECOVERABLE_CAUSES or isinstance(error, UnknownTransactionalId)
        if self.request != "init" and may_continue and not (self.outcome is None and self._may_have_committed):
            # The init request carries the old epoch, so the brokers refuse it if a newer producer has the id (T2).
            self.request, self.outcome, self.cause = "init", "aborted", error
        elif isinstance(error, FencedProducer):
            reason = "" if cause in _ABORT_CAUSES else " by a newer producer with the same transactional id"
            message = f"the producer with transactional id {self._name} was fenced{reason}: {error.message}"
            self.stop(FencedProducer(message, error.details))
        else:
            self.stop(error)

    def _commit_refused(self, error: FlyqError) -> None:
        self.cause = error
        if self._abort_refused:
            self.stop(error)
            return
        self.request = "abort"
        if not self._may_have_committed:  # otherwise a delayed commit attempt may be applied before the abort
            self.outcome = "aborted"

    def _abort_failed(self, error: FlyqError) -> None:
        if self.outcome is not None:
            self.request = "init"  # an init request also aborts the open transaction
        elif isinstance(error, InvalidTransactionState):
            self.request, self._abort_refused = "commit", True  # if it was committed, repeating the commit succeeds
        else:
            self.stop(error)


def is_temporary(error: FlyqError) -> bool:
    """Whether a transaction request that failed with `error` should be repeated unchanged."""
    # `UnknownTopicId` is normally retriable, but here it means that an offset belongs to a deleted topic.
    if isinstance(error, UnknownTopicId) or "cluster_replaced" in error.details:
        return False
    return error.retriable or may_be_written(error)
