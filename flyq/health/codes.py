"""The table of health codes. Each code is stable, and has an entry in `docs/runbook.md`."""

from __future__ import annotations

from typing import NamedTuple

OK, INFO, WARNING, ERROR = "ok", "info", "warning", "error"
SEVERITIES = (ERROR, WARNING, INFO, OK)
"""Most severe first. Only errors and warnings count as problems."""
SEE_RUNBOOK = "see the runbook"


class Code(NamedTuple):
    """What holds for a code's findings, unless a check knows more about one of them.

    With `only_noted`, the cluster counts as healthy despite them, and only `flyq doctor` fails. They can last for days,
    and must not hold up a rolling restart.
    """

    severity: str
    advice: str
    only_noted: bool


CODES: dict[str, Code] = {}


def _add(code: str, severity: str, advice: str = SEE_RUNBOOK, *, only_noted: bool = False) -> str:
    CODES[code] = Code(severity, advice, only_noted)
    return code


BROKER_FAILED = _add("broker-failed", ERROR)
BROKER_STOPPING = _add("broker-stopping", ERROR)
BROKER_STARTING = _add("broker-starting", ERROR)
BROKER_UNREACHABLE = _add("broker-unreachable", ERROR)
BROKER_FENCED = _add("broker-fenced", ERROR)
BROKER_APART = _add("broker-apart", ERROR)  # running, but not an active member of the cluster
LINK_DOWN = _add("link-down", ERROR)  # between two running brokers
SLOW_LINK = _add(
    "slow-link", WARNING, "writes wait for this link: check the latency, loss and bandwidth between the two brokers"
)
SLOW_BROKER = _add("slow-broker", WARNING, only_noted=True)  # much slower than the other brokers
BROKER_DEMOTED = _add("broker-demoted", INFO)
NO_CONTROLLER = _add("no-controller", ERROR)
QUORUM = _add("quorum", ERROR)
VOTER_MISSING = _add("voter-missing", WARNING)
EVEN_VOTERS = _add("even-voters", WARNING)
RAFT_BEHIND = _add("raft-behind", WARNING)
WRITER_STALLED = _add("writer-stalled", ERROR)  # the thread that writes the Raft journal is stalled
METADATA_DIFFERS = _add("metadata-differs", ERROR)  # two brokers have different metadata at the same Raft index

OFFLINE = _add("offline", ERROR, "check the broker's log for corruption or a full disk")
LEADERLESS = _add(
    "leaderless", ERROR, "start the brokers with an eligible replica; flyq admin partitions describe lists them"
)
UNDER_MIN_ISR = _add("under-min-isr", ERROR)
UNDER_REPLICATED = _add("under-replicated", WARNING)
FOLLOWER_LAG = _add(
    "follower-lag", WARNING, "check the follower's disk and network: the follower is about to leave the ISR"
)
REASSIGNMENT_STUCK = _add(
    "reassignment-stuck", WARNING, "start the broker, or run flyq admin partitions reassign with --throttle or --cancel"
)
# closed until an import from Kafka is finished
IMPORTING = _add("importing", WARNING, "finish the import, or delete the topics to abandon it", only_noted=True)
# closed until a failover
STANDBY = _add("standby", INFO, "keep the schedule of --standby running until a failover", only_noted=True)
DAMAGED_DATA = _add("damaged-data", ERROR)
DATA_LOSS = _add(
    "data-loss", ERROR, "resend the missing records if you can, then run flyq admin partitions acknowledge-loss"
)
RECORDS_SET_ASIDE = _add("records-set-aside", ERROR)  # a follower has kept records that its leader lacks
DELETION_UNDONE = _add("deletion-undone", WARNING)  # a leader serves records that a follower has deleted
PRODUCER_LIMIT = _add("producer-limit", ERROR)  # a partition's limit on tracked idempotent producers
QUARANTINED = _add("quarantined", ERROR)  # data that does not match the metadata is kept in a separate directory
REMOVAL_FAILED = _add("removal-failed", ERROR)
REMOTE_STORE = _add("remote-store", WARNING)  # the objects of tiered topics cannot be uploaded, read or removed
# the store has objects beyond the end of a log, or cannot be listed
REMOTE_COMPARISON = _add("remote-comparison", WARNING, "reads are not affected; see the runbook")
REMOTE_OBJECTS = _add("remote-objects", INFO)  # tiered topics have very many objects
SCHEMA_EXTRA = _add("schema-extra", ERROR)  # a broker lacks the libraries that the registry needs

BOOTSTRAP_UNREACHABLE = _add("bootstrap-unreachable", ERROR)
NOT_FLYQ = _add("not-flyq", ERROR)
ADVERTISED_UNREACHABLE = _add("advertised-unreachable", ERROR)
CLUSTER_ID = _add("cluster-id", ERROR)
VERSIONS = _add("versions", WARNING)
ACCELERATOR = _add("accelerator", INFO)  # whether the optional compiled modules are in use
CERTIFICATE = _add("certificate", WARNING)
OAUTH_KEYS = _add("oauth-keys", ERROR)  # a broker has no keys of an identity provider
OAUTH_DIFFERS = _add("oauth-differs", WARNING, only_noted=True)  # brokers have different `[oauth]` sections
PLAIN_TEXT = _add("plain-text", WARNING)  # the broker accepts unencrypted connections from remote clients
CREDENTIAL_EXPIRING = _add("credential-expiring", WARNING)  # the credential with which `flyq doctor` logs in
CLOCK = _add(
    "clock",
    WARNING,
    "synchronize both clocks with NTP: timestamps, retention and certificates depend on them",
    only_noted=True,
)
DISK_FULL = _add("disk-full", ERROR)
DISK_STALLED = _add("disk-stalled", ERROR)
FILESYSTEM = _add("filesystem", WARNING)
SLOW_FSYNC = _add("slow-fsync", WARNING)
SLOW_READS = _add("slow-reads", ERROR)
OPEN_FILES = _add("open-files", WARNING)
CONNECTION_LIMIT = _add("connection-limit", INFO)
CLIENT_FAILING = _add("client-failing", INFO)
TASK_FAILING = _add("task-failing", ERROR)  # a background task fails repeatedly
PLUGIN_FAILING = _add("plugin-failing", ERROR)  # a plugin or custom validator is missing or fails
LOOP_LAG = _add("event-loop-lag", WARNING)
COORDINATOR = _add("coordinator", ERROR)
GROUP_WAITING = _add("group-waiting", WARNING)  # clients wait until a group's members of the other protocol have left
GROUP_PAUSED = _add("group-paused", INFO)
CONSUMER_LAG = _add("consumer-lag", WARNING)
RECORDS_EXPIRING = _add("records-expiring", INFO)
RECORDS_MISSED = _add("records-missed", ERROR)
QUEUE_LIMIT = _add("queue-limit", WARNING)
DEAD_LETTERS = _add("dead-letters", WARNING)
DEAD_LETTERS_EXPIRING = _add("dead-letters-expiring", WARNING)
JOBS_EXPIRING = _add("jobs-expiring", WARNING)
TRANSACTION_OPEN = _add("transaction-open", WARNING)
TRANSACTION_MARKERS = _add("transaction-markers", ERROR)
TRANSACTIONAL_IDS = _add("transactional-ids", WARNING)
COMPACTION = _add("compaction", WARNING)
INDEX_STALE = _add("index-stale", WARNING)
# compaction or indexing does not keep up with writes
BACKLOG_GROWING = _add(
    "backlog-growing",
    WARNING,
    "raise the work's bandwidth limit, write less, or spread the partitions over more brokers",
    only_noted=True,
)
# batches were already older than `retention.ms` when they were produced
EXPIRED_ON_ARRIVAL = _add("expired-on-arrival", WARNING)
MIXED_KEY_HASHES = _add("mixed-key-hashes", WARNING)
RISKY_CONFIG = _add("risky-config", WARNING)
SETTINGS_DIFFER = _add("settings-differ", INFO)  # brokers differ in a setting that should be equal
RACK_PLACEMENT = _add("rack-placement", WARNING)
BROKER_LOSS = _add("broker-loss", WARNING)  # losing one broker would stop the cluster or a partition
DIAGNOSTICS_UNAVAILABLE = _add("not-told", WARNING)  # a request got no response, or was not permitted

_OF_A_LATER_RELEASE = Code(ERROR, "see the runbook of the brokers' release", only_noted=False)


def describe(code: str) -> Code:
    """Return a code's row. A newer broker can report a code that has none here."""
    return CODES.get(code, _OF_A_LATER_RELEASE)


def runbook(code: str) -> str:
    return f"docs/runbook.md#{code}"
