"""Index entries at the first batch of every 64 KiB of a segment's file, wherever the batches end."""

from __future__ import annotations

from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.segment.index_strategy import Candidate, Wants

BLOCK = 65536


class Aligned:
    """See `flyq.storage.segment.index_strategy.IndexStrategy`."""

    def tag(self, config: TopicConfig) -> str:
        return f"aligned:{BLOCK}"

    def wants(self, config: TopicConfig) -> Wants:
        def choose(at: Candidate) -> bool:
            return at.position // BLOCK > at.last_position // BLOCK

        return choose


STRATEGY = Aligned()
