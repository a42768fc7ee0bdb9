"""Exit codes. They are stable and listed in `--help`, so scripts can depend on them."""

from __future__ import annotations

from flyq.model import errors as e

OK = 0
FAILED = 1
USAGE = 2
PARTLY_FAILED = 3
NOT_FOUND = 4
UNREACHABLE = 5
UNHEALTHY = 10
INTERRUPTED = 130

MEANINGS: dict[int, str] = {
    OK: "ok",
    FAILED: "failed",
    USAGE: "invalid usage",
    PARTLY_FAILED: "partial failure; the output lists the failed items",
    NOT_FOUND: "topic, partition, broker, group, transactional ID, user or token not found",
    UNREACHABLE: "broker unreachable or request timed out",
    UNHEALTHY: "reachable but unhealthy",
    INTERRUPTED: "interrupted",
}

EXIT_CODES = "\b\nExit codes:\n" + "\n".join(f"  {code:<4} {meaning}" for code, meaning in MEANINGS.items())

_BY_ERROR: tuple[tuple[tuple[type[e.FlyqError], ...], int], ...] = (
    (
        (
            e.UnknownTopic, e.UnknownTopicId, e.UnknownPartition, e.UnknownBroker, e.UnknownGroup, e.UnknownMember,
            e.UnknownUser, e.UnknownToken, e.UnknownTransactionalId,
        ),
        NOT_FOUND,
    ),
    ((e.BrokerUnreachable, e.ConnectionLost, e.NotUpgraded, e.RequestTimedOut, e.DeliveryTimeout), UNREACHABLE),
    (
        (e.ConfigError, e.UsageError, e.InvalidName, e.InvalidConfig, e.InvalidPartitions, e.InvalidReplicationFactor),
        USAGE,
    ),
)  # fmt: skip


def exit_code_of(error: e.FlyqError) -> int:
    return next((code for classes, code in _BY_ERROR if isinstance(error, classes)), FAILED)


def exit_code_of_many(results: list[e.FlyqError | None]) -> int:
    """Return `OK` if no item failed, `PARTLY_FAILED` if some did, and the first error's code if all did."""
    failed = [error for error in results if error is not None]
    if not failed:
        return OK
    return PARTLY_FAILED if len(failed) < len(results) else exit_code_of(failed[0])
