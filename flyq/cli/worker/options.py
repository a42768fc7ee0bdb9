"""The options of a worker process. They name application code but do not hold it, so they can be pickled."""

from __future__ import annotations

import logging
from typing import NamedTuple

from flyq.cli.common.runtime import Target
from flyq.client.options import AutoOffsetReset, Ordering

log = logging.getLogger("flyq.worker")

_CLOSE_SECONDS = 20.0
"""The time for the last commit, for leaving the group and for closing the client."""


class WorkerOptions(NamedTuple):
    """See `flyq worker --help`."""

    target: Target
    handler: str
    topics: tuple[str, ...]
    is_queue: bool
    group: bytes
    concurrency: int | None
    ordering: Ordering | None
    attempts: int
    backoff: str
    retry_on: tuple[str, ...]
    dead_letter_topic: str | None
    key_codec: str | None
    value_codec: str | None
    auto_offset_reset: AutoOffsetReset | None
    wait_for_topics: bool
    transactional_id: str | None
    handler_timeout_ms: int
    shutdown_timeout_ms: int
    log_level: str

    @property
    def exit_seconds(self) -> float:
        """The time from a stop signal until the process is ended by force."""
        return self.shutdown_timeout_ms / 1000 + _CLOSE_SECONDS

    def configure_logging(self) -> None:
        """Log to standard error, unless the application has configured the root logger."""
        level = self.log_level.upper()
        logging.basicConfig(level=level, format="%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s")
        ours = logging.getLogger("flyq")
        if ours.level == logging.NOTSET:
            ours.setLevel(level)
        # By default, `dictConfig` disables every logger that already exists, which would hide failed records.
        log.disabled = logging.getLogger("flyq.client").disabled = False
