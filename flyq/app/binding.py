"""Find the addresses that a broker's ports bind, and report those that do not match the advertised hosts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from flyq.app.advertised import advertisements, binding_warning, missing_advertisement_warning
from flyq.app.config import BrokerConfig
from flyq.host.names import look_up_all

LOOKUP_SECONDS = 2.0
"""A name that takes longer to resolve is not checked."""


class BindingCheck:
    """Passes each distinct warning to `warn`, and keeps it in `warnings`."""

    def __init__(self, config: BrokerConfig, warn: Callable[[str], None]) -> None:
        self.warnings: list[str] = []
        self._ports = advertisements(config)
        self._warn = warn
        self._resolved: dict[str, list[str]] = {}

    def prepare(self) -> None:
        """Check the settings, and resolve the advertised names. Call it before `report_bound`. Blocks."""
        self._add(missing_advertisement_warning(self._ports))
        self._resolve(port.name_to_resolve for port in self._ports.values())

    def report_bound(self, endpoint: str, addresses: Sequence[str]) -> None:
        """Check the port of an endpoint, whose sockets have these IP addresses."""
        port = self._ports[endpoint]
        self._add(binding_warning(port, addresses, self._resolved.get(port.name_to_resolve, ())))

    def predict(self) -> None:
        """Check the addresses that a broker on this machine would bind, without binding them. Blocks.

        A host that does not resolve is skipped, because the configuration may be meant for another machine.
        """
        self.prepare()
        self._resolve(port.host for port in self._ports.values())
        for endpoint, port in self._ports.items():
            if addresses := self._resolved.get(port.host):
                self.report_bound(endpoint, addresses)

    def _resolve(self, hosts: Iterable[str]) -> None:
        self._resolved |= look_up_all(filter(None, hosts), LOOKUP_SECONDS)

    def _add(self, warning: str) -> None:
        if warning and warning not in self.warnings:
            self.warnings.append(warning)
            self._warn(warning)
