"""Fuzz targets for every parser of untrusted bytes. `tests/fuzz/test_fuzz.py` detects a missing target."""

from __future__ import annotations

from tests.fuzz.target import Target
from tests.fuzz.targets import (
    applications,
    backup,
    compaction,
    compiled,
    kafka_import,
    kafka_records,
    kafka_requests,
    metadata,
    oauth,
    peers,
    protocol,
    raft,
    records,
    remote,
    rest,
    schemas,
    secondary,
    security,
    storage,
    text,
    text_search,
)

TARGETS: tuple[Target, ...] = (
    *text.TARGETS,
    *text_search.TARGETS,
    *records.TARGETS,
    *kafka_records.TARGETS,
    *compiled.TARGETS,
    *compaction.TARGETS,
    *protocol.TARGETS,
    *kafka_requests.TARGETS,
    *peers.TARGETS,
    *metadata.TARGETS,
    *raft.TARGETS,
    *storage.TARGETS,
    *secondary.TARGETS,
    *remote.TARGETS,
    *security.TARGETS,
    *oauth.TARGETS,
    *rest.TARGETS,
    *schemas.TARGETS,
    *kafka_import.TARGETS,
    *backup.TARGETS,
    *applications.TARGETS,
)
