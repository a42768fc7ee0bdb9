"""The first stage of a broker: the parts that need neither its data directory nor its cluster."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.monitoring.groups.usage import RetiredGroupsFile
from flyq.broker.monitoring.recent_events import SLOW_SECONDS, RecentEvents
from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.security import SecurityServices
from flyq.broker.services.addresses import readdress
from flyq.broker.settings import BrokerSettings
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.model.plugin_status import PluginStatus
from flyq.model.security import SecurityView
from flyq.model.settings.topic_config import TopicConfig, parse_topic_config
from flyq.net.registry import ConnectionRegistry, NamedApi
from flyq.protocol.request import Handler, Stages
from flyq.registry.decoder import RecordDecoder
from flyq.security.quotas import Quotas
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.telemetry.metrics import Metrics

_WORKERS = 2
"""Threads that check and rewrite produced batches."""
_MONITOR_THREADS = 2
"""Threads for health checks and metrics. A hung disk blocks one of them."""


class BrokerResources:
    """What the listeners need from the moment that they open, and what every later stage shares.

    `handle` receives the requests of native and REST connections, and `image` returns the newest applied metadata.
    `access_version` returns that of `image`. See `Scheduler` for `combining`, and `SecurityServices` for `view` and
    `starting`.
    """

    def __init__(
        self,
        fs: FileSystem,
        clock: Clock,
        settings: BrokerSettings,
        handle: Handler,
        combining: Callable[[], AbstractContextManager[object]],
        image: Callable[[], MetadataImage],
        access_version: Callable[[], int],
        view: Callable[[], SecurityView],
        starting: Callable[[], bool],
    ) -> None:
        self.fs, self.clock, self.settings = fs, clock, settings
        self.metrics = BrokerMetrics(Metrics())
        self.cluster_clock = ClusterClock(clock)
        self.security = SecurityServices(fs, clock, settings, self.metrics, view, starting, self.cluster_clock.wall_ms)
        self.registry = ConnectionRegistry(
            handle,
            observe=self._on_request_finished,
            session_policy=self.security.logins,
            applied_index=lambda: image().index,
            access_version=access_version,
            readdress=lambda listener, response: readdress(image(), listener, response),
            combining=combining,
            connection_limit=settings.connection_limit,
            byte_budget=settings.connection_byte_budget,
            hello_timeout=settings.hello_timeout_ms / 1000,
        )
        self.quotas = Quotas(self.registry.record_throttle_time)
        self.workers = ThreadPoolExecutor(_WORKERS, thread_name_prefix="flyq-work")
        self.monitor_threads = ThreadPoolExecutor(_MONITOR_THREADS, thread_name_prefix="flyq-monitor")
        self.retired_groups = RetiredGroupsFile(fs, settings.data_dir, self.monitor_threads)
        self.events = RecentEvents(clock.wall_ms)
        self.partitioner_statuses: dict[str, PluginStatus] = {}
        """By topic, the status of the partitioner plugins that HTTP requests use."""
        self.decoder = RecordDecoder(is_loading=True)
        self.defaults = RetentionDefaults(fs, settings)
        self.disk_reserve = DiskReserve(fs, settings.data_dir, settings.reserve_bytes)
        self._image = image

    def topic_config(self, name: str) -> TopicConfig | None:
        """Return a topic's configuration with this broker's defaults, or None if the topic does not exist."""
        image = self._image()
        topic = image.topic(name)
        return None if topic is None else parse_topic_config({**self.defaults.values, **image.effective_configs(topic)})

    def _on_request_finished(self, api: NamedApi, seconds: float, error: int, stages: Stages | None) -> None:
        self.metrics.request(api.name, seconds, error, stages)
        if seconds >= SLOW_SECONDS:
            self.events.request(api, seconds, error)
