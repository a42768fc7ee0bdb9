"""The views of a cluster's health. A view selects checks and says which findings fail it, but has no rules."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple, TypeAlias

from flyq.health import codes
from flyq.health.checks import (
    addresses,
    broker_loss,
    brokers,
    clients,
    clocks,
    expiry,
    groups,
    partitioners,
    partitions,
    permissions,
    queues,
    quorum,
    racks,
    settings,
    transactions,
    unread_records,
)
from flyq.health.facts import Facts
from flyq.health.finding import Finding

Check: TypeAlias = Callable[[Facts], Iterable[Finding]]


def _is_unhealthy(finding: Finding) -> bool:
    return finding.is_problem and not finding.only_noted


def _is_problem_or_advice(finding: Finding) -> bool:
    """Differing settings are left out: they must not stop a script that changes one broker at a time."""
    return not finding.is_ok and finding.code != codes.SETTINGS_DIFFER


class View(NamedTuple):
    checks: Sequence[Check]
    fails: Callable[[Finding], bool] = _is_unhealthy


_AVAILABILITY = (quorum.controller, quorum.voters, brokers.state, partitions.problems, permissions.failed_checks)
_APPLICATIONS = (
    brokers.notices,
    brokers.slowness,
    settings.differences,
    settings.oauth_sections,
    groups.lag,
    groups.pauses,
    queues.limits,
    queues.dead_letters,
    queues.retention,
    transactions.unfinished,
    unread_records.information,
)
_FROM_THIS_MACHINE = (
    addresses.bootstrap,
    brokers.cluster_ids,
    addresses.advertised,
    addresses.bindings,
    brokers.listeners,
    brokers.versions,
    brokers.accelerators,
    brokers.builds,
    brokers.machines,
    expiry.own_credential,
)
_ADVICE = (
    clients.notices,
    quorum.progress,
    partitions.undone_deletions,
    broker_loss.each_broker,
    racks.placement,
    groups.coordinators,
    groups.waiting_clients,
    groups.unmeasured,
    unread_records.retention,
    unread_records.without_commit,
    transactions.id_limit,
    partitions.compaction,
    partitions.indexes,
    settings.configurations,
    partitioners.mixed_hashes,
    expiry.expired_on_arrival,
    permissions.not_permitted,
)

CLUSTER = View(_AVAILABILITY)
"""`flyq admin cluster health` and `/v1/cluster/health`. A rolling restart waits for this view."""
BROKER_NOTICES = View((brokers.notices,))
"""What `flyq admin cluster health` prints as warnings, and counts with `--strict`."""
QUEUE_LIMITS = View((queues.limits,))
"""Further warnings of that command."""
APPLICATIONS = View((*_AVAILABILITY, clocks.skews, *_APPLICATIONS, unread_records.missed))
"""`/v1/cluster/health?lag=1`, and so the dashboard."""
DOCTOR = View((*_FROM_THIS_MACHINE, *_AVAILABILITY, *_APPLICATIONS, *_ADVICE), lambda finding: finding.is_problem)
STRICT_DOCTOR = DOCTOR._replace(fails=_is_problem_or_advice)


class Report(NamedTuple):
    """`findings` has all results, most severe first. They are `problems`, `notices`, or checks that have passed."""

    findings: list[Finding]
    problems: list[Finding]
    notices: list[Finding]


def report(facts: Facts, view: View, ignored: Collection[str] = ()) -> Report:
    """Run a view's checks, and drop the findings whose codes are `ignored`."""
    found = [it for check in view.checks for it in check(facts) if it.is_ok or it.code not in ignored]
    found.sort(key=lambda finding: codes.SEVERITIES.index(finding.severity))
    found = _with_notices_in_problems(found)
    notices = [finding for finding in found if not finding.is_ok and not view.fails(finding)]
    return Report(found, list(filter(view.fails, found)), notices)


def _with_notices_in_problems(findings: Sequence[Finding]) -> list[Finding]:
    """Add the information about a group's lag to its worst problem, so that it is not also listed as harmless."""
    worst: dict[object, Finding] = {}
    kept = []
    for finding in findings:
        if finding.kind in ("group", "queue") and finding.is_problem:
            worst.setdefault(finding.subject, finding)
        elif finding.code == codes.CONSUMER_LAG and (problem := worst.get(finding.subject)) is not None:
            problem.seen += f"; also: {finding.seen}"
            continue
        kept.append(finding)
    return kept
