"""Interfaces for plugins, which a package registers as entry points.

| Entry point group | Types |
|---|---|
| `flyq.partitioner` | `PartitionerFactory`, `Partitioner` |
| `flyq.assignor` | `Assignor`, `AssignorCandidate` |
| `flyq.validator` | `ProducedBatch` |
| `flyq.retention` | `RetentionStrategy`, `SegmentInfo`, `TopicConfig` |
| `flyq.compaction` | `CompactionStrategy`, `CompactionView`, `TopicConfig` |
| `flyq.index-strategy` | `IndexStrategy`, `IndexSelector`, `IndexCandidate`, `TopicConfig` |
"""

from flyq.client.partitioner import Partitioner, PartitionerFactory
from flyq.groups.assignors import Assignor
from flyq.groups.assignors import Candidate as AssignorCandidate
from flyq.model.settings.topic_config import TopicConfig
from flyq.security.validation.validators import ProducedBatch
from flyq.storage.compaction.strategy import CompactionStrategy, CompactionView
from flyq.storage.files.log_types import SegmentInfo
from flyq.storage.segment.index_strategy import Candidate as IndexCandidate
from flyq.storage.segment.index_strategy import IndexStrategy
from flyq.storage.segment.index_strategy import Wants as IndexSelector
from flyq.storage.segment.retention import RetentionStrategy

__all__ = [
    "Assignor",
    "AssignorCandidate",
    "CompactionStrategy",
    "CompactionView",
    "IndexCandidate",
    "IndexSelector",
    "IndexStrategy",
    "Partitioner",
    "PartitionerFactory",
    "ProducedBatch",
    "RetentionStrategy",
    "SegmentInfo",
    "TopicConfig",
]
