"""Load, reload and check the broker's TLS files.

Certificates are reloaded when their files change; open connections keep the old certificate. While the files are being
replaced, the certificate and key may not match. That error is logged once, and the old certificate stays in use until a
later reload succeeds.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
import threading
from collections.abc import Callable

import msgspec

from flyq.app.config import BrokerConfig, ListenSection
from flyq.app.peers import PeerCertificateCheck, read_tls_files
from flyq.host.clock import Clock, SystemClock
from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError
from flyq.model.messages.broker import CertificateInfo
from flyq.security.tls.port_tls import PortFiles, PortTls, load_port_tls

_log = logging.getLogger("flyq.broker")

RELOAD_INTERVAL_SECONDS = 5.0
"""Interval between checks for changed files."""


class ClientListenerTls:
    """The client listener's reloadable TLS state. The constructor raises `ConfigError` if the files are unusable."""

    def __init__(self, listen: ListenSection, fs: FileSystem, clock: Clock, peer: PeerCertificateCheck) -> None:
        self._files = PortFiles(listen.certificate, listen.key, listen.client_authority)
        self._fs = fs
        self._clock = clock
        self._peer_check = peer
        self._lock = threading.Lock()
        self._content = read_tls_files(fs, self._files)  # the bytes of each file, with the certificate first
        self._problem = ""
        self.current, self._certificate = self._load(self._content[0])

    def get_current(self) -> PortTls:
        """Return the TLS state for new connections."""
        return self.current

    def reload(self) -> bool:
        """Reload the files if they changed, and return whether a new certificate is in use. Blocks."""
        with self._lock:
            try:
                content = read_tls_files(self._fs, self._files)
                changed = content != self._content
                if changed:
                    # If one certificate serves both clients and other brokers, the other brokers must accept it too.
                    self._peer_check.validate_if_also_peer_certificate(content[0])
                    self.current, self._certificate = self._load(content[0])
                    _log.info("loaded the new listener certificate from %s", self._files.certificate)
            except ConfigError as error:
                if error.message != self._problem:
                    _log.error("keeping the current listener certificate: %s", error.message)
                self._problem = error.message
                return False
            self._content, self._problem = content, ""
            return changed

    def describe(self) -> CertificateInfo:
        """Reload changed files, then return the certificate in use and any problem with the files. Blocks."""
        self.reload()
        return msgspec.structs.replace(self._certificate, problem=self._problem)

    def _load(self, certificate: bytes) -> tuple[PortTls, CertificateInfo]:
        from flyq.security.tls.certificates import validity

        try:
            subject, end = validity(certificate)
        except ConfigError as error:
            raise ConfigError(f"{self._files.certificate}: {error.message}") from None
        remaining = end - datetime.datetime.fromtimestamp(self._clock.wall_ms() / 1000, datetime.UTC)
        if remaining < datetime.timedelta():
            _log.error("%s has expired and clients will reject it; replace it", self._files.certificate)
        return (
            load_port_tls(self._files, certificate),
            CertificateInfo("client", subject, round(end.timestamp() * 1000)),
        )


async def reload_certificates(peer: PeerCertificateCheck, listener: ClientListenerTls | None) -> None:
    """Load changed TLS files until cancelled."""
    reported = ""
    while True:
        await asyncio.sleep(RELOAD_INTERVAL_SECONDS)
        problem = await asyncio.to_thread(peer.problem)  # also reloads the peer files if they changed
        if problem and problem != reported:
            _log.error("keeping the current peer certificate: %s", problem)
        reported = problem
        if listener is not None:
            await asyncio.to_thread(listener.reload)


def check_tls_files(config: BrokerConfig, warn: Callable[[str], None]) -> None:
    """Load the certificates and keys as a starting broker does.

    Args:
        config: The broker's configuration.
        warn: Called if none of the files exists, as when a configuration is checked on another machine.

    Raises:
        ConfigError: The broker would not start, or other brokers would reject it.
    """
    fs, clock, listen = OsFileSystem(), SystemClock(), config.listen
    peer = PeerCertificateCheck(config, fs, clock)
    paths = sorted(set(filter(None, (*peer.paths, listen.certificate, listen.key, listen.client_authority))))
    if paths and not any(map(fs.exists, paths)):
        warn(f"warning: TLS files not found, so not checked; the broker needs them to start: {', '.join(paths)}")
        return
    peer.check()
    if listen.certificate:
        ClientListenerTls(listen, fs, clock, peer)
