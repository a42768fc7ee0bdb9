"""The settings that a seed can draw, and the broker, topic and client options that they stand for."""

from __future__ import annotations

from flyq.model.limits import KIB

SETTINGS = (
    "one-replica", "produce-quota", "fetch-quota", "slow-links", "backlog", "compaction", "short-timeouts",
    "small-broker-limits", "small-client-limits", "small-journal", "no-journal", "racks", "lowest-level",
)  # fmt: skip
TIERED = "tiered"
"""A further setting, which is drawn only on request."""
PRIVILEGED = frozenset({"slow-links"})
_BACKLOG_RECORDS = 2_000
_SMALL_BROKER_LIMITS = {
    "FLYQ_LIMITS__CONNECTION_BYTE_BUDGET": "1MiB",
    "FLYQ_PEER__CATCH_UP_BYTES_PER_SECOND": "512KiB",
    "FLYQ_STORAGE__COMPACTION_BYTES_PER_SECOND": "64KiB",
    "FLYQ_STORAGE__FLUSH_THREADS": "1",
    "FLYQ_STORAGE__OPEN_SEGMENT_FILES": "16",
}
_COMPACTION = {
    "cleanup.policy": "compact",
    "segment.ms": 10_000,
    "min.cleanable.dirty.ratio": 0.1,
    "delete.retention.ms": 20_000,  # Markers expire during the run (T9).
}
_TIERED = {"remote.storage.enable": True, "local.retention.bytes": 0}


class Tuning(frozenset[str]):
    """The names of the drawn settings. `slowdown.py` applies the quotas and slow links."""

    def _when(self, setting: str, options: dict) -> dict:
        return dict(options) if setting in self else {}

    @property
    def replicas(self) -> int:
        return 1 if "one-replica" in self else 3

    @property
    def backlog(self) -> int:
        """The number of records that wait for the groups and workers when they start."""
        return _BACKLOG_RECORDS if "backlog" in self else 0

    @property
    def broker(self) -> dict[str, str]:
        return (
            {"SHIM_EAGER_JOURNAL": "1"}  # The workloads can be too light, and the runs between faults too short.
            | self._when("small-broker-limits", _SMALL_BROKER_LIMITS)
            | self._when("small-journal", {"FLYQ_STORAGE__JOURNAL_BYTES": "256KiB"})
            | self._when("no-journal", {"FLYQ_STORAGE__JOURNAL_BYTES": "0"})
            # As in an upgraded cluster, the workloads then raise the feature level during the faults.
            | self._when("lowest-level", {"FLYQ_BROKER__INITIAL_FEATURE_LEVEL": "1"})
        )

    @property
    def keyed_topic(self) -> dict[str, object]:
        return self._when("compaction", _COMPACTION)

    def log_topic(self, configs: dict[str, object]) -> dict[str, object]:
        """Return the settings of a topic without keys, which is tiered if it has small segments."""
        return configs | self._when(TIERED, _TIERED if "segment.bytes" in configs else {})

    @property
    def transaction_timeout_ms(self) -> int:
        return 5_000 if "short-timeouts" in self else 10_000

    @property
    def transaction_inputs(self) -> int:
        """The most input records in a transaction whose size the worker chooses."""
        return 50 if "short-timeouts" in self else 200

    @property
    def client(self) -> dict[str, int]:
        return self._when("short-timeouts", {"request_timeout_ms": 2_000, "connect_timeout_ms": 2_000})

    @property
    def producer(self) -> dict[str, int]:
        small = {"buffer_memory": 16 * KIB, "batch_size": KIB, "max_in_flight": 2}
        return self._when("short-timeouts", {"delivery_timeout_ms": 5_000}) | self._when("small-client-limits", small)

    @property
    def consumer(self) -> dict[str, int]:
        small = {"fetch_max_bytes": 4 * KIB, "max_partition_fetch_bytes": KIB, "max_poll_records": 50}
        return self._when("small-client-limits", small)


DEFAULT = Tuning({"compaction"})
