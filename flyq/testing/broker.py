"""A temporary broker inside the test process."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import AsyncIterator, Iterator, Mapping

from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.host.descriptors import descriptor_budget
from flyq.host.temporary import UnflushedFileSystem, temporary_directory
from flyq.model.limits import MAX_CONNECTIONS, MAX_OPEN_SEGMENT_FILES
from flyq.testing.helpers import AsyncHelpers, Helpers
from flyq.testing.loop_thread import LoopThread
from flyq.testing.settings import broker_settings

_SWITCH_INTERVAL = 0.0002
_saved_intervals: list[float] = []
_interval_lock = threading.Lock()


@contextlib.contextmanager
def _short_switch_interval() -> Iterator[None]:
    """Lower the interpreter's switch interval while any broker runs.

    A thread requests the GIL only after waiting a whole interval, and every release restarts that wait. A busy event
    loop releases the GIL to poll its sockets and takes it back before a thread on another core has woken up. If the
    test's loop polls more often than the interval, as when it produces continuously, the broker's thread is starved.
    """
    with _interval_lock:
        _saved_intervals.append(sys.getswitchinterval())
        sys.setswitchinterval(min(_SWITCH_INTERVAL, _saved_intervals[-1]))
    try:
        yield
    finally:
        with _interval_lock:
            sys.setswitchinterval(_saved_intervals.pop())  # the last broker to stop restores the first value


class FlyqBroker(Helpers):
    """An empty broker for native and Kafka clients, which listens on free loopback ports and runs in its own thread.

    Use it with `with` or `async with`. Leaving the block stops the broker and deletes its data.

    Args:
        settings: Broker settings, such as `{"kafka.num_partitions": 3}`. `FLYQ_*` environment variables are ignored.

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
        with _short_switch_interval(), temporary_directory("flyq-broker-") as directory:
            defaults = {
                "broker.data_dir": directory,
                "broker.shutdown_timeout_ms": 1,  # do not wait for clients that the test left open
                "listen.port": 0,
                "kafka.enabled": True,
                "kafka.port": 0,
                "storage.journal_bytes": 0,  # the journal only makes flushes faster, and a test broker skips them
                # Stay within the test process's limit on open files, so that the broker does not warn about it.
                "limits.max_connections": min(MAX_CONNECTIONS, descriptor_budget(MAX_OPEN_SEGMENT_FILES).connections),
            }
            config, _ = load_config(None, {}, defaults | self._settings)
            fs = UnflushedFileSystem() if config.broker.data_dir == directory else None
            async with Broker(config, fs=fs) as broker:
                self.bootstrap_servers, self.kafka_bootstrap_servers = broker.address, broker.kafka_address
                self.registry_url = f"http://{broker.address}/registry"
                self._addresses = [broker.address]
                yield
                self._addresses = []
                if broker.core.failure is not None:
                    raise broker.core.failure
