"""Check a configuration's TLS files without starting the broker."""

from __future__ import annotations

from collections.abc import Callable

from flyq.app.client_port import ClientPortTls
from flyq.app.config import BrokerConfig
from flyq.app.peers import PeerCertificateCheck
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem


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
        ClientPortTls(listen, fs, clock, peer)
