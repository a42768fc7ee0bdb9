"""Assemble a broker and its listener from the configuration. Used by `flyq dev`, `flyq serve` and tests."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING

from flyq.app.advertised import PEER, default_advertised_host, parse_advertised
from flyq.app.binding import BindingCheck
from flyq.app.config import BrokerConfig
from flyq.app.config_comparison import compared_settings
from flyq.app.config_listeners import ANY_ADDRESS, Listener
from flyq.app.config_oauth import OAuthSection
from flyq.app.config_values import is_loopback
from flyq.app.password_reset import signing_key_file
from flyq.app.peers import PeerCertificateCheck, PeerSetup, create_cluster_parts, peer_setup
from flyq.app.tls import ClientListenerTls, load_listener_tls, reload_certificates
from flyq.broker.lifecycle import BrokerCore
from flyq.broker.settings import BrokerSettings
from flyq.gateway.app import Gateway
from flyq.gateway.protocol import GatewayCounts
from flyq.gateway.rest.decoding import Schemas
from flyq.host.clock import Clock, SystemClock
from flyq.host.concurrency.tasks import start_loop
from flyq.host.descriptors import descriptor_budget
from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands.commands import BrokerEndpoint
from flyq.metadata.controller.roster import removal_error
from flyq.model.errors import FlyqError
from flyq.model.listeners import CLIENT, KAFKA, endpoint_name
from flyq.model.messages.broker import CertificateInfo
from flyq.model.messages.core import NewTopic
from flyq.model.settings.topic_config import TopicConfig
from flyq.net.tls_acceptor import HandshakeLimits
from flyq.replica.core.state import Limits
from flyq.replica.maintenance.compactor import CompactionSettings
from flyq.replica.maintenance.indexer import IndexerSettings
from flyq.replica.maintenance.scrubber import ScrubSettings
from flyq.security.authn.oauth import Provider
from flyq.security.authn.principal_rules import parse_claim_rule, parse_rule
from flyq.security.tls.port_tls import PortFiles
from flyq.security.validation.isolation import ValidationSettings
from flyq.storage.datadir.directory import is_journal_announced

if TYPE_CHECKING:
    from flyq.kafka.broker import KafkaBroker
    from flyq.kafka.listener import KafkaListener

_log = logging.getLogger("flyq.broker")


class Broker:
    """Use `start` and `stop`, or `async with`. The broker runs on the loop that starts it; uvloop is faster."""

    def __init__(self, config: BrokerConfig, *, fs: FileSystem | None = None, clock: Clock | None = None) -> None:
        config.check()
        self._config = config
        self._fs = fs or OsFileSystem()
        self._clock = clock or SystemClock()
        self._advertised = parse_advertised(config.listen.advertise, config.listen.port)
        self._core: BrokerCore | None = None
        self._gateway: Gateway | None = None
        self._kafka: list[KafkaListener] = []
        self.kafka_address = ""
        """`host:port` for Kafka clients; empty unless the Kafka listener was started."""
        self.listener_addresses: dict[str, str] = {}
        """The advertised `host:port` of the additional listeners by endpoint name, such as `kafka-external`."""
        self.volume_id = ""
        """The UID of the volume's Kubernetes claim, if any. Set it before `start`."""
        self.initial_topics: Sequence[NewTopic] = ()
        """Topics that exist before `/readyz` succeeds and Kafka clients are served. Set it before `start`."""
        self._additional = config.additional_listeners()
        self._binding = BindingCheck(config, partial(_log.warning, "%s"))
        self._tls_by_files: dict[PortFiles, ClientListenerTls] = {}
        self._peer_check = PeerCertificateCheck(config, self._fs, self._clock)
        self._tls: ClientListenerTls | None = None
        self._reload_task: asyncio.Task[None] | None = None

    # -- addresses ----------------------------------------------------------------------------------------

    @property
    def port(self) -> int:
        return self._gateway.port if self._gateway is not None else self._config.listen.port

    @property
    def address(self) -> str:
        """The advertised `host:port` if one is configured, otherwise an address for clients on this machine."""
        host, port = self._advertised or (default_advertised_host(self._config.listen.host), 0)
        return _format(host, port or self.port)

    @property
    def is_open(self) -> bool:
        """Whether `core` exists: `start` has created it, and `stop` has not been called."""
        return self._core is not None

    @property
    def core(self) -> BrokerCore:
        """The running broker, without its listeners."""
        assert self._core is not None, "the broker is not started"
        return self._core

    # -- lifecycle ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the broker and return once it serves requests. On `FlyqError`, nothing is left open."""
        try:
            await self._start()
        except asyncio.CancelledError:  # the process then exits with 0, as after a clean shutdown
            await asyncio.to_thread(_warn_of_journal, self._fs, self._config.broker.data_dir)
            raise

    async def _start(self) -> None:
        config = self._config
        for warning in config.warnings():
            _log.warning("%s", warning)
        await asyncio.to_thread(self._binding.prepare)
        setup = await asyncio.to_thread(peer_setup, config, self._fs, self._clock)
        if setup is not None and setup.tls is not None:
            await asyncio.to_thread(self._peer_check.attach, setup.tls)
        if problem := await asyncio.to_thread(self._peer_check.problem):
            _log.error("%s", problem)
        self._tls_by_files = await asyncio.to_thread(
            load_listener_tls, config, self._fs, self._clock, self._peer_check, partial(_log.warning, "%s")
        )
        self._tls = self._tls_by_files.get(config.default_tls_files())
        if self._tls_by_files or self._peer_check.paths:
            self._reload_task = start_loop(
                "flyq-certificate", reload_certificates, self._peer_check, self._tls_by_files.values()
            )
        on_bound = partial(self._binding.report_bound, PEER)
        cluster = None if setup is None else create_cluster_parts(config, setup, on_bound, self._on_removed)
        descriptors = descriptor_budget(config.storage.open_segment_files)
        counts = GatewayCounts(min(config.limits.max_connections, descriptors.connections))
        core = self._core = BrokerCore(self._fs, self._clock, self._settings(setup, counts), cluster)
        try:
            directory = await core.lock()
            self._gateway = self._make_gateway(core, counts)
            await self._gateway.listen(config.listen.host, config.listen.port)
            self._binding.report_bound(CLIENT, self._gateway.addresses[""])
            host, port = self._advertised or (default_advertised_host(config.listen.host), 0)
            endpoints = {CLIENT: BrokerEndpoint(host, port or self.port)}
            await core.start(directory, endpoints | await self._open_other_ports(core, self._gateway, host))
        except BaseException:
            await self.stop(clean=False)
            raise

    async def stop(self, clean: bool = True) -> None:
        """Shut down cleanly (B4), or as fast as is safe if `clean` is false. Idempotent."""
        core, gateway, kafka = self._core, self._gateway, self._kafka
        self._core, self._gateway, self._kafka = None, None, []
        if self._reload_task is not None:
            self._reload_task.cancel()
        if core is None:
            return
        core.stopping = True
        try:
            if gateway is not None:
                await gateway.stop_accepting()
            for listener in kafka:
                await listener.stop_accepting()
            if clean:
                await core.stop_requests(has_kafka_clients=any(listener.has_clients for listener in kafka))
            else:
                await core.registry.close(0)
        finally:
            try:
                await core.stop(clean)
            finally:
                if gateway is not None:
                    await gateway.close()
                for listener in kafka:
                    await listener.close()

    async def wait_failed(self) -> FlyqError:
        """Wait for a fatal error and return it (S3). The caller must then call `stop(clean=False)`."""
        return await self.core.wait_failed()

    async def reload_tls(self) -> None:
        """Load changed TLS files now, instead of at the next periodic check. Does nothing unless `is_open`."""
        if self.is_open:
            await asyncio.to_thread(_certificates, self._peer_check, self._tls_by_files.values())

    async def __aenter__(self) -> Broker:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    # -- parts --------------------------------------------------------------------------------------------

    def _on_removed(self) -> None:
        self.core.fail(removal_error(self._config.broker.id))

    def _settings(self, setup: PeerSetup | None, counts: GatewayCounts) -> BrokerSettings:
        config = self._config
        hosts = [config.listen.host, *(listener.host for listener in self._additional)]
        return BrokerSettings(
            data_dir=config.broker.data_dir,
            broker_id=config.broker.id,
            cluster_id=config.broker.cluster_id,
            volume_id=self.volume_id,
            initial_topics=self.initial_topics,
            rack=config.broker.rack or None,
            follower_reads=config.broker.follower_reads,
            auto_demote=config.broker.auto_demote,
            connection_byte_budget=config.limits.connection_byte_budget,
            connection_limit=counts,
            hello_timeout_ms=config.limits.hello_timeout_ms,
            advertised=self._advertised,
            topic_defaults=config.topic_defaults(),
            explicit_topic_defaults=config.explicit_log_keys,
            open_segment_files=config.storage.open_segment_files,
            flush_threads=config.storage.flush_threads,
            journal_bytes=config.storage.journal_bytes,
            remote_url=config.storage.remote_url,
            reserve_bytes=config.storage.reserve_bytes,
            housekeeping_seconds=config.storage.housekeeping_interval_ms / 1000,
            shutdown_seconds=config.broker.shutdown_timeout_ms / 1000,
            compaction=CompactionSettings(
                config.storage.compaction_bytes_per_second, config.storage.compaction_key_bytes
            ),
            indexing=IndexerSettings(
                config.storage.secondary_index_bytes_per_second, config.storage.secondary_index_memory
            ),
            scrubbing=ScrubSettings(config.storage.scrub_interval_ms, config.storage.scrub_bytes_per_second),
            replication=_replication_limits(config),
            certificates=partial(_certificates, self._peer_check, self._tls_by_files.values()),
            address_warnings=self._binding.warnings,
            # `reachable`: clients on other machines can connect.
            peers_encrypted=setup is not None and setup.tls is not None,
            reachable=not all(map(is_loopback, hosts)),
            insecure=config.listen.insecure,
            # "Exposed" means that other machines can connect without TLS.
            exposed=(self._tls is None and not is_loopback(config.listen.host))
            or any(listener.is_exposed for listener in self._additional),
            peers_exposed=setup is not None and setup.tls is None and not is_loopback(config.peer.host),
            key_file=signing_key_file(config),
            first_user=config.broker.first_user,
            principals=tuple(map(parse_rule, config.listen.principals)),
            oauth=tuple(_provider(name, section) for name, section in config.oauth.items()),
            session_ms=config.listen.session_ms,
            validation=ValidationSettings(
                config.validation.folder, config.validation.timeout_ms, config.validation.memory
            ),
            metrics_by_topic=config.telemetry.metrics_per == "topic",
            max_transaction_timeout_ms=config.limits.max_transaction_timeout_ms,
            offsets_retention_ms=config.limits.offsets_retention_ms,
            explicit_offsets_retention=config.explicit_offsets_retention,
            compared_settings=compared_settings(config),
        )

    def _make_gateway(self, core: BrokerCore, counts: GatewayCounts) -> Gateway:
        limits = self._config.limits
        names = [self._config.listen.host] if self._config.listen.host not in ANY_ADDRESS else []
        if self._advertised is not None:
            names.append(self._advertised[0])
        if counts.limit < limits.max_connections:
            _log.warning(
                "the limit on open files allows only %d connections; raise it (ulimit -n, LimitNOFILE=) or lower "
                "limits.max_connections",
                counts.limit,
            )
        return Gateway(
            core.registry,
            core.facts,
            core.metrics,
            names=[*names, *self._config.listen.names],
            counts=counts,
            request_timeout=limits.hello_timeout_ms / 1000,
            clock=self._clock,
            logins=core.logins,
            tls=None if self._tls is None else self._tls.get_current,
            expiry_ms=lambda topic: _expiry_ms(core.topic_config(topic)),
            compacts=lambda topic: (config := core.topic_config(topic)) is not None and config.compacts,
            partitioners=core.partitioner_statuses,
            schemas=Schemas(core.decoder, core.may_describe_subject),
        )

    async def _open_other_ports(self, core: BrokerCore, gateway: Gateway, host: str) -> dict[str, BrokerEndpoint]:
        """Open the Kafka port and the additional listeners, and return the endpoints to register.

        `host` is the default host to advertise for the Kafka port.
        """
        config, endpoints = self._config, {}
        has_kafka = config.kafka.enabled or any(listener.kafka for listener in self._additional)
        kafka = self._kafka_broker(core) if has_kafka else None
        if kafka is not None and config.kafka.enabled:
            listener = self._add_kafka_listener(kafka, gateway.counts, self._tls)
            await listener.listen(config.listen.host, config.kafka.port)
            self._binding.report_bound(KAFKA, listener.addresses)
            port = listener.port
            host, port = parse_advertised(config.kafka.advertise, port, "kafka.advertise") or (host, port)
            self.kafka_address, endpoints[KAFKA] = _format(host, port), BrokerEndpoint(host, port)
        # The additional ports share the handshake limits of one port, so that a flood on them leaves descriptors and
        # CPU time for the default listener.
        limits = HandshakeLimits(sum(bool(one.client) + bool(one.kafka) for one in self._additional if one.tls))
        for additional in self._additional:
            opened = await self._open_listener(additional, gateway, kafka, limits)
            self.listener_addresses |= {name: _format(found.host, found.port) for name, found in opened.items()}
            endpoints |= opened
        return endpoints

    async def _open_listener(
        self, listener: Listener, gateway: Gateway, kafka: KafkaBroker | None, limits: HandshakeLimits
    ) -> dict[str, BrokerEndpoint]:
        name, host, endpoints = listener.name, listener.host, {}
        tls = None if listener.tls is None else self._tls_by_files[listener.tls]
        if listener.client is not None:
            port, advertised_host, advertised_port = listener.client
            names = [advertised_host, *listener.names, *([] if host in ANY_ADDRESS else [host])]
            port = await gateway.add_listener(name, host, port, names, None if tls is None else tls.get_current, limits)
            self._binding.report_bound(endpoint_name(CLIENT, name), gateway.addresses[name])
            endpoints[endpoint_name(CLIENT, name)] = BrokerEndpoint(advertised_host, advertised_port or port)
        if listener.kafka is not None and kafka is not None:
            port, advertised_host, advertised_port = listener.kafka
            opened = self._add_kafka_listener(kafka, gateway.counts, tls, name)
            await opened.listen(host, port, limits)
            self._binding.report_bound(endpoint_name(KAFKA, name), opened.addresses)
            endpoints[endpoint_name(KAFKA, name)] = BrokerEndpoint(advertised_host, advertised_port or opened.port)
        return endpoints

    def _kafka_broker(self, core: BrokerCore) -> KafkaBroker:
        from flyq.kafka.broker import KafkaBroker, KafkaSettings

        kafka, listen = self._config.kafka, self._config.listen
        # With no address to advertise, Kafka clients are given the address that they connected to.
        advertise_local = listen.host in ANY_ADDRESS and not (kafka.advertise or listen.advertise)
        settings = KafkaSettings(
            kafka.auto_create_topics,
            kafka.num_partitions,
            advertise_local,
            self._config.broker.data_dir,
            self._config.log.cleanup_policy,
            self._config.limits.max_transaction_timeout_ms,
            kafka.min_session_timeout_ms,
            bool(self._config.storage.remote_url),
        )
        return KafkaBroker(core, self._config.broker.id, settings)

    def _add_kafka_listener(
        self, broker: KafkaBroker, counts: GatewayCounts, tls: ClientListenerTls | None, name: str = ""
    ) -> KafkaListener:
        from flyq.kafka.listener import KafkaListener

        self._kafka.append(KafkaListener(broker, counts, None if tls is None else tls.get_current, name))
        return self._kafka[-1]


def _warn_of_journal(fs: FileSystem, data_dir: str) -> None:
    with contextlib.suppress(FlyqError):  # the next start reports an unreadable directory
        if is_journal_announced(fs, data_dir):
            _log.warning(
                "the broker was stopped while starting, and the append journal remains; start the broker again, or run "
                "`flyq log replay %s` before a rollback or before reading or copying segments",
                data_dir,
            )


def _replication_limits(config: BrokerConfig) -> Limits:
    return Limits(
        # A partition's append queue is larger than the request memory budget, so that clients are paused before the
        # queue fills. A full queue rejects writes, which can lose or reorder them.
        queued_bytes=max(Limits().queued_bytes, 2 * config.limits.connection_byte_budget),
        catch_up_bytes_per_second=config.peer.catch_up_bytes_per_second,
    )


def _provider(name: str, section: OAuthSection) -> Provider:
    return Provider(
        name=name,
        issuer=section.issuer,
        audience=section.audience,
        rules=tuple(map(parse_claim_rule, section.principals)),
        clock_skew_ms=section.clock_skew_ms,
        refresh_ms=section.refresh_ms,
        jwks_url=section.jwks_url,
        authority=section.authority,
        token_file=section.token_file,
        audience_claim=section.audience_claim,
        allow_unverified_email=section.allow_unverified_email,
    )


def _certificates(peer: PeerCertificateCheck, listeners: Iterable[ClientListenerTls]) -> list[CertificateInfo]:
    return [*peer.describe(), *(tls.describe() for tls in listeners)]


def _format(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _expiry_ms(config: TopicConfig | None) -> int | None:
    """Return the age at which retention deletes a topic's records, measured by the producer's timestamp.

    Return None if the topic is unknown, uses log append time, or has no time-based retention.
    """
    return None if config is None or config.uses_append_time else config.expiry_ms
