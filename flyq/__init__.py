"""FlyQ: a Kafka-inspired, Raft-replicated log broker for Python teams.

    async with flyq.connect("localhost:7171") as client: ...
    with flyq.sync.connect("localhost:7171") as client: ...

Names are imported on first use, so that `import flyq` costs next to nothing.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from flyq._aliases import AliasImporter
from flyq.version import __version__

if TYPE_CHECKING:
    from flyq import sync as sync
    from flyq.client.api import connect as connect
    from flyq.client.listener import RebalanceListener as RebalanceListener
    from flyq.client.producer.results import SendResults as SendResults
    from flyq.client.records import ConsumerRecord as ConsumerRecord
    from flyq.client.records import OffsetAndMetadata as OffsetAndMetadata
    from flyq.client.records import RecordMetadata as RecordMetadata
    from flyq.client.retry import Retry as Retry
    from flyq.model.errors import FlyqError as FlyqError
    from flyq.model.ids import TopicPartition as TopicPartition
    from flyq.records.message import Message as Message
    from flyq.records.message import StoredRecord as StoredRecord

_HOMES = {
    "connect": "flyq.client.api",
    "ConsumerRecord": "flyq.client.records",
    "OffsetAndMetadata": "flyq.client.records",
    "RecordMetadata": "flyq.client.records",
    "SendResults": "flyq.client.producer.results",
    "RebalanceListener": "flyq.client.listener",
    "Retry": "flyq.client.retry",
    "FlyqError": "flyq.model.errors",
    "TopicPartition": "flyq.model.ids",
    "Message": "flyq.records.message",
    "StoredRecord": "flyq.records.message",
}

__all__ = [*_HOMES, "__version__", "sync"]

sys.meta_path.append(AliasImporter())


def __getattr__(name: str) -> Any:
    if name == "sync":
        return import_module("flyq.sync")
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'flyq' has no attribute {name!r}")
    return getattr(import_module(home), name)
