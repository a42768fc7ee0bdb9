"""Decides what a topic's configuration requires of produced batches before their append.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.broker.services.served_partitions import Batches
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.checks.inline_check import InlineCheck
from flyq.records.checks.record_check import lacks_max_timestamp
from flyq.records.header import MAGIC_KAFKA
from flyq.records.rewriting.stored_form import limits_timestamps, needs_rewrite


def rewrites(config: TopicConfig, batches: Batches) -> bool:
    """Return whether the topic stores the batches in another form than they were sent in."""
    if config.compression_type == "producer":
        return config.uses_append_time
    return any(needs_rewrite(config, header) for _, header in batches)


def _reads_records(config: TopicConfig, batches: Batches) -> bool:
    """Return whether the topic's validators, batch rewriting or timestamp limits need to read the records."""
    return bool(config.validators) or rewrites(config, batches) or limits_timestamps(config)


def checks_records(config: TopicConfig, batches: Batches) -> bool:
    """Return whether the records must be validated, and not only the batch headers."""
    if config.validate_records == "full" or config.compacts or _reads_records(config, batches):
        return True
    return batches[0][1].magic == MAGIC_KAFKA and any(lacks_max_timestamp(header) for _, header in batches)


def needs_worker(config: TopicConfig, data: memoryview, batches: Batches, inline: InlineCheck) -> bool:
    """Return whether the batches need to be prepared in a worker. If not, they have passed every check."""
    if config.stores_batches_as_sent:
        if config.validate_records == "full":  # the default configuration
            return not inline.accepts(data, batches, config.compacts)
    elif _reads_records(config, batches):
        return True
    return checks_records(config, batches) and not inline.accepts(data, batches, config.compacts)
