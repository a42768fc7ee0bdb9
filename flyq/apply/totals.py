"""Checks a plan against the cluster's limits, which a dry run of each change by itself does not reach. No I/O."""

from __future__ import annotations

from itertools import accumulate

from flyq.apply.diff import CREATE, DELETE, Plan
from flyq.apply.file import Mistakes
from flyq.model.limits import MAX_ACLS, MAX_ACLS_PER_COMMAND, MAX_PARTITIONS_PER_CLUSTER, MAX_QUOTAS, MAX_USERS
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.quota_subjects import split_subject
from flyq.model.security import user_principal


def check_totals(plan: Plan, cluster: ClusterMetadata, mistakes: Mistakes) -> None:
    """Raise `UsageError`, with all of `mistakes`, if the cluster would exceed a limit at any step of `Execution`."""
    totals = (
        ("topics", "partitions", _most_partitions(plan, cluster), MAX_PARTITIONS_PER_CLUSTER),
        ("users", "users", len(cluster.users) + len(plan.new_users), MAX_USERS),
        ("acls", "ACLs", _most_acls(plan, cluster), MAX_ACLS),
        ("quotas", "quotas", _most_quotas(plan, cluster), MAX_QUOTAS),
    )
    deletes = any(change.action == DELETE for change in plan.changes)
    hint = "; deletions come last, so apply them separately first" if deletes else ""
    exceeded = [(section, noun, total, limit) for section, noun, total, limit in totals if total > limit]
    for section, noun, total, limit in exceeded:
        mistakes.add(section, f"the cluster would have {total:,} {noun}, but can have at most {limit:,}{hint}")
    if exceeded:
        mistakes.check()


def _most_partitions(plan: Plan, cluster: ClusterMetadata) -> int:
    counts = {topic.name: topic.partitions for topic in cluster.topics}
    counts |= {name: update.partitions for name, update in plan.altered_topics.items() if update.partitions}
    return sum(counts.values()) + sum(topic.partitions or 1 for topic in plan.new_topics.values())


def _most_acls(plan: Plan, cluster: ClusterMetadata) -> int:
    steps = [1] * len(plan.added_acls) + [-1] * len(plan.removed_acls)
    totals = list(accumulate(steps, initial=len(cluster.acls)))
    return max(*totals[::MAX_ACLS_PER_COMMAND], totals[-1])  # each request is atomic


def _most_quotas(plan: Plan, cluster: ClusterMetadata) -> int:
    deleted = set(map(user_principal, plan.deleted_users))
    remaining = sum(split_subject(quota.subject)[0] not in deleted for quota in cluster.quotas)
    steps = ({CREATE: 1, DELETE: -1}.get(change.action, 0) for change in plan.changes if change.kind == "quota")
    return max(accumulate(steps, initial=remaining))
