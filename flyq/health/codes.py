"""Stable reason codes used by health checks, `flyq doctor` and `docs/runbook.md`."""

from __future__ import annotations

BROKER_FAILED = "broker-failed"
BROKER_STOPPING = "broker-stopping"
BROKER_STARTING = "broker-starting"
BROKER_UNREACHABLE = "broker-unreachable"
BROKER_FENCED = "broker-fenced"
BROKER_APART = "broker-apart"  # running, but not an active member of the cluster
LINK_DOWN = "link-down"  # between two running brokers
SLOW_LINK = "slow-link"
SLOW_BROKER = "slow-broker"  # much slower than the other brokers
BROKER_DEMOTED = "broker-demoted"
NO_CONTROLLER = "no-controller"
QUORUM = "quorum"
VOTER_MISSING = "voter-missing"
EVEN_VOTERS = "even-voters"
RAFT_BEHIND = "raft-behind"
WRITER_STALLED = "writer-stalled"  # the thread that writes the Raft journal is stalled
METADATA_DIFFERS = "metadata-differs"  # two brokers have different metadata at the same Raft index

OFFLINE = "offline"
LEADERLESS = "leaderless"
UNDER_MIN_ISR = "under-min-isr"
UNDER_REPLICATED = "under-replicated"
FOLLOWER_LAG = "follower-lag"
REASSIGNMENT_STUCK = "reassignment-stuck"
IMPORTING = "importing"  # closed until an import from Kafka is finished; the cluster is still healthy
STANDBY = "standby"  # closed until a failover; the cluster is still healthy
DAMAGED_DATA = "damaged-data"
DATA_LOSS = "data-loss"
RECORDS_SET_ASIDE = "records-set-aside"  # a follower has kept records that its leader lacks
DELETION_UNDONE = "deletion-undone"  # a leader serves records that a follower has deleted
PRODUCER_LIMIT = "producer-limit"  # a partition's limit on tracked idempotent producers
QUARANTINED = "quarantined"  # data that does not match the metadata is kept in a separate directory
REMOVAL_FAILED = "removal-failed"
REMOTE_STORE = "remote-store"  # the objects of tiered topics cannot be uploaded, read or removed
REMOTE_COMPARISON = "remote-comparison"  # the store has objects beyond the end of a log, or cannot be listed
REMOTE_OBJECTS = "remote-objects"  # tiered topics have very many objects
SCHEMA_EXTRA = "schema-extra"  # a broker lacks the libraries that the registry needs

BOOTSTRAP_UNREACHABLE = "bootstrap-unreachable"
NOT_FLYQ = "not-flyq"
ADVERTISED_UNREACHABLE = "advertised-unreachable"
CLUSTER_ID = "cluster-id"
VERSIONS = "versions"
ACCELERATOR = "accelerator"  # whether the optional compiled modules are in use
CERTIFICATE = "certificate"
OAUTH_KEYS = "oauth-keys"  # a broker has no keys of an identity provider
OAUTH_DIFFERS = "oauth-differs"  # brokers have different `[oauth]` sections
PLAIN_TEXT = "plain-text"  # the broker accepts unencrypted connections from remote clients
CREDENTIAL_EXPIRING = "credential-expiring"  # the credential with which `flyq doctor` logs in
CLOCK = "clock"
DISK_FULL = "disk-full"
DISK_STALLED = "disk-stalled"
FILESYSTEM = "filesystem"
SLOW_FSYNC = "slow-fsync"
SLOW_READS = "slow-reads"
OPEN_FILES = "open-files"
CONNECTION_LIMIT = "connection-limit"
CLIENT_FAILING = "client-failing"
TASK_FAILING = "task-failing"  # a background task fails repeatedly
PLUGIN_FAILING = "plugin-failing"  # a plugin or custom validator is missing or fails
LOOP_LAG = "event-loop-lag"
COORDINATOR = "coordinator"
GROUP_WAITING = "group-waiting"  # clients wait until a group's members of the other protocol have left
CONSUMER_LAG = "consumer-lag"
RECORDS_EXPIRING = "records-expiring"
RECORDS_MISSED = "records-missed"
QUEUE_LIMIT = "queue-limit"
DEAD_LETTERS = "dead-letters"
DEAD_LETTERS_EXPIRING = "dead-letters-expiring"
JOBS_EXPIRING = "jobs-expiring"
TRANSACTION_OPEN = "transaction-open"
TRANSACTION_MARKERS = "transaction-markers"
TRANSACTIONAL_IDS = "transactional-ids"
COMPACTION = "compaction"
INDEX_STALE = "index-stale"
BACKLOG_GROWING = "backlog-growing"  # compaction or indexing does not keep up with writes
EXPIRED_ON_ARRIVAL = "expired-on-arrival"  # batches were already older than `retention.ms` when they were produced
MIXED_KEY_HASHES = "mixed-key-hashes"
RISKY_CONFIG = "risky-config"
SETTINGS_DIFFER = "settings-differ"  # brokers differ in a setting that should be equal
RACK_PLACEMENT = "rack-placement"
BROKER_LOSS = "broker-loss"  # losing one broker would stop the cluster or a partition
DIAGNOSTICS_UNAVAILABLE = "not-told"  # a request got no response, or was not permitted

CODES = frozenset(value for name, value in list(globals().items()) if name.isupper() and isinstance(value, str))
"""All reason codes."""

ONLY_NOTED = (IMPORTING, STANDBY, BACKLOG_GROWING)
"""The cluster counts as healthy despite these. They can last for days, and must not hold up a rolling restart."""


def runbook(code: str) -> str:
    return f"docs/runbook.md#{code}"
