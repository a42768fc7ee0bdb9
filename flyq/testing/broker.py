"""A temporary broker inside the test process."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Mapping

from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.host.descriptors import descriptor_budget
from flyq.host.temporary import UnflushedFileSystem, temporary_directory
from flyq.model.limits import MAX_CONNECTIONS, MAX_OPEN_SEGMENT_FILES
from flyq.testing.helpers import AsyncHelpers, Helpers
from flyq.testing.loop_thread import LoopThread
from flyq.testing.settings import broker_settings


class FlyqBroker(Helpers):
    """An empty broker for native and Kafka clients, on free loopback ports and its own thread.

    Use it with `with` or `async with`. Leaving the block stops the broker and deletes its data.

    Args:
        settings: Broker settings, such as `{"kafka.num_partitions": 3}`. The environment is ignored.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, settings: Mapping[str, object] | None = None) -> None:
        self._settings = broker_settings(settings)
        self._thread = LoopThread(self._serve)
        self._addresses: list[str] = []
        self.aio = AsyncHelpers(lambda: self._addresses)

    @contextlib.asynccontextmanager
    async def _serve(self) -> AsyncIterator[None]:
        with temporary_directory("flyq-broker-") as directory:
            defaults = {
                "broker.data_dir": directory,
                "broker.shutdown_timeout_ms": 1,  # do not wait for clients that the test left open
                "listen.port": 0,
                "kafka.enabled": True,
                "kafka.port": 0,
                # Avoids a warning about the limit on open files, which belongs to the application.
                "limits.max_connections": min(MAX_CONNECTIONS, descriptor_budget(MAX_OPEN_SEGMENT_FILES).connections),
            }
            config, _ = load_config(None, {}, defaults | self._settings)
            fs = UnflushedFileSystem() if config.broker.data_dir == directory else None
            async with Broker(config, fs=fs) as broker:
                self.bootstrap_servers, self.kafka_bootstrap_servers = broker.address, broker.kafka_address
                self._addresses = [broker.address]
                yield
                self._addresses = []
                if broker.core.failure is not None:
                    raise broker.core.failure
