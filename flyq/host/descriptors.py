"""Divide the process's limit on open files so that connections cannot take the descriptors that storage needs."""

from __future__ import annotations

import sys
from typing import NamedTuple

from flyq.host.process import open_files
from flyq.model.limits import MAX_HANDSHAKES, MAX_MAPPED_INDEX_FILES, MAX_OPEN_SEGMENT_FILES

_MAX_RESERVE = 1024


class DescriptorBudget(NamedTuple):
    """The maximum number of descriptors for each use."""

    reading: int
    """For segment files that are open for reading."""
    appending: int
    """For active segment files, which are open for appending."""
    indexes: int
    """For memory-mapped secondary index files. Python keeps a descriptor open for each map."""
    connections: int
    handshakes: int
    """For connections that are still in their TLS handshake, per port."""
    accept_batch: int
    """The most connections to accept per event loop iteration. It is limited because even a rejected connection uses a
    descriptor for about four iterations."""


def descriptor_budget(open_segment_files: int = MAX_OPEN_SEGMENT_FILES) -> DescriptorBudget:
    """Return the budget under the current limit, given the `storage.open_segment_files` setting."""
    limit = open_files()[1]
    if limit < 0:
        limit = sys.maxsize
    reading, appending = min(open_segment_files, limit // 8), limit // 4
    indexes = min(MAX_MAPPED_INDEX_FILES, limit // 16)
    # Reserved for Raft, peer connections, temporary files, index merges, and connections that are not counted yet.
    reserve = min(limit // 4, _MAX_RESERVE)
    return DescriptorBudget(
        reading=reading,
        appending=appending,
        indexes=indexes,
        connections=limit - reading - appending - indexes - reserve,
        handshakes=min(MAX_HANDSHAKES, reserve // 4),
        accept_batch=max(1, reserve // 16),
    )
