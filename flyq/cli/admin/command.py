"""`flyq admin`: nouns, then verbs."""

from __future__ import annotations

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.lazy import LazyGroup

NOUNS = {
    "topics": ("flyq.cli.admin.topics:topics", "List, describe, create, alter, delete, purge topics."),
    "partitions": ("flyq.cli.admin.partitions:partitions", "Leaders, replicas, offsets, logs; elections; deletion."),
    "segments": ("flyq.cli.admin.segments:segments", "The files of a partition's log."),
    "compaction": ("flyq.cli.admin.compaction:compaction", "What there is to compact and what keeps it; doing it now."),
    "indexes": ("flyq.cli.admin.indexes:indexes", "Indexes: density, what is stale, checks, rebuilding."),
    "brokers": ("flyq.cli.admin.brokers:brokers", "The brokers of the cluster."),
    "groups": ("flyq.cli.admin.groups.command:groups", "Consumer groups: members, offsets, lag."),
    "configs": ("flyq.cli.admin.configs:configs", "Configurations of topics, and cluster-wide."),
    "cluster": ("flyq.cli.admin.cluster:cluster", "Make a cluster, describe it, ask whether it is healthy."),
    "audit": ("flyq.cli.admin.audit:audit", "What was noted of logins, refusals and changes; is it whole?"),
    "users": ("flyq.cli.admin.users:users", "Who can log in."),
    "tokens": ("flyq.cli.admin.tokens:tokens", "API tokens of users."),
    "acls": ("flyq.cli.admin.acls:acls", "Rules: who may do what."),
    "quotas": ("flyq.cli.admin.quotas:quotas", "How much a user or address may ask."),
    "raft": ("flyq.cli.admin.raft:raft", "Consensus on the metadata: status, leadership."),
}


@click.group(cls=LazyGroup, commands_at=NOUNS, epilog=EXIT_CODES)
def admin() -> None:
    """Look at and change topics, partitions, brokers, users, the cluster."""
