"""The input and result of opening a broker's logs."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from flyq.model.errors import EngineError
from flyq.model.ids import PartitionId
from flyq.model.topic_config import TopicConfig
from flyq.storage.datadir.inventory import ForeignReport
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log

Wanted = Mapping[PartitionId, tuple[str, TopicConfig]]
"""Partitions that metadata places on this broker: topic name and configuration."""


class OpenReport(msgspec.Struct):
    """What `open_logs` found. `logs` are open. `damaged` ones lie untouched in their folders (S4: `set_aside` when
    the cluster allows it). `missing`: owned according to the manifest, but the folder is gone (B1: damage, never a new
    empty log). `absent`: wanted and never created here: call `create`. `unwanted`: folders of this cluster that are
    not wanted: call `remove` once metadata is known to be current (B1). `notes` are for an operator."""

    logs: dict[PartitionId, Log] = msgspec.field(default_factory=dict)
    damaged: dict[PartitionId, EngineError] = msgspec.field(default_factory=dict)
    missing: list[PartitionId] = msgspec.field(default_factory=list)
    absent: list[PartitionId] = msgspec.field(default_factory=list)
    unwanted: list[PartitionIdentity] = msgspec.field(default_factory=list)
    foreign: list[ForeignReport] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
