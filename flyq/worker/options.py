"""The options of a worker process. They name application code but do not hold it, so they can be pickled."""

from __future__ import annotations

import logging
import os
import socket
from typing import Literal, NamedTuple

from msgspec.structs import replace

from flyq.client.handler_batches import Batching
from flyq.client.handlers.frameworks.contexts import ContextScope
from flyq.client.handlers.rate_limit import Rate
from flyq.client.options import AutoOffsetReset, NewTopic, Ordering
from flyq.client.retry import Retry
from flyq.program.logs import configure_logging
from flyq.program.runtime import Target
from flyq.worker.launch import Launch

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
    create_topics: dict[str, NewTopic]
    """The topics that `manage.py flyq_worker` needs. Missing ones are created once the brokers are reachable."""
    transactional_id: str | None
    handler_timeout_ms: int
    shutdown_timeout_ms: int
    log_level: str
    isolate: bool
    max_jobs: int | None
    max_memory: int | None
    schedules: str | None = None
    launch: Launch | None = None
    context_scope: ContextScope = "call"
    max_outage_ms: int | None = None
    output_key_codec: str | None = None
    output_value_codec: str | None = None
    lifespan: str | None = None
    rate: Rate | None = None
    batching: Batching | None = None
    outage_on: tuple[str, ...] = ()
    loop: Literal["uvloop", "asyncio"] = "uvloop"

    def retry(self, on: tuple[type[Exception], ...], outage_on: tuple[type[Exception], ...]) -> Retry:
        """Return the policy, given the classes that `retry_on` and `outage_on` name."""
        max_outage = None if self.max_outage_ms is None else f"{self.max_outage_ms}ms"
        return Retry(self.attempts, self.backoff, on, max_outage, outage_on)

    @property
    def exit_seconds(self) -> float:
        """The time from a stop signal until the process is ended by force."""
        return self.shutdown_timeout_ms / 1000 + _CLOSE_SECONDS

    def with_default_client_id(self) -> WorkerOptions:
        """Identify this process in lists of members and jobs. Django's settings can still override the ID."""
        if "client.client_id" in self.target.explicit_keys:
            return self
        settings = replace(self.target.settings, client_id=f"flyq-{socket.gethostname()[:200]}-{os.getpid()}")
        return self._replace(target=self.target._replace(settings=settings))

    def configure_logging(self) -> None:
        configure_logging(self.log_level)
