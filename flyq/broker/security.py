"""Owns a broker's authentication state, quota accounts, audit log and validator processes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.cluster.metadata_watch import COMMIT_RECORDS
from flyq.broker.monitoring.health import HealthFacts
from flyq.broker.password_reset import PasswordResets
from flyq.broker.settings import BrokerSettings
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import reporting_failures, start_loop
from flyq.host.filesystem import FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.model.security import SecurityView
from flyq.net.registry import ConnectionRegistry
from flyq.security.audit.files import AuditLog
from flyq.security.audit.log import CHANGE, DAMAGE, DENIED, LOGIN, Event
from flyq.security.authn.logins import Logins
from flyq.security.quotas import Quotas
from flyq.security.validation.isolation import Isolation
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot
from flyq.version import __version__

if TYPE_CHECKING:
    from flyq.broker.oauth.verifier import OAuthVerifier

_log = logging.getLogger("flyq.broker")

_DAMAGE_POLL_SECONDS = 10.0
_LOGIN_METHODS = {
    "previous_password": "by previous password",
    "ok": "by password",
    "token": "by token",
    "certificate": "by certificate",
    "oauth": "by OAuth token",
}


class SecurityServices:
    """Call `start` after the data directory is locked, and `stop` before the lock is released."""

    def __init__(
        self,
        fs: FileSystem,
        clock: Clock,
        settings: BrokerSettings,
        metrics: BrokerMetrics,
        view: Callable[[], SecurityView],
        starting: Callable[[], bool] = lambda: False,
        cluster_ms: Callable[[], int] | None = None,
    ) -> None:
        """`view` returns the current security metadata, which may be outdated while `starting` returns true.

        `cluster_ms` returns the time by which credentials expire. The default is that of `clock`.
        """
        cluster_ms = cluster_ms or clock.wall_ms
        self.oauth = _oauth_verifier(fs, cluster_ms, clock, settings)
        self.logins = Logins(
            view,
            cluster_ms,
            clock.monotonic,
            rules=settings.principals,
            session_ms=settings.session_ms,
            oauth=self.oauth,
            observer=self._on_login,
            starting=starting,
            # `reachable` means that this broker listens for clients on a non-loopback address.
            hide_metrics_while_starting=settings.reachable or bool(settings.first_user),
        )
        self.isolation = Isolation(settings.validation)
        self._view = view
        self._fs = fs
        self._clock = clock
        self._settings = settings
        self._metrics = metrics
        self._audit: AuditLog | None = None
        self._health_facts: Callable[[], HealthFacts] = HealthFacts
        self._audited_damage: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._resets: asyncio.Task[None] | None = None
        metrics.metrics.source(self._snapshots)

    def start(
        self,
        registry: ConnectionRegistry,
        quotas: Quotas,
        control_plane: ControlPlane,
        health_facts: Callable[[], HealthFacts],
    ) -> None:
        """Open the audit log and follow the metadata. `health_facts` is polled for damaged and offline partitions."""
        self._health_facts = health_facts
        settings = self._settings
        self._audit = AuditLog(self._fs, settings.data_dir, self._clock.wall_ms, self._metrics.audit_lost)
        self._audit.start(f"broker {settings.broker_id}, FlyQ {__version__}")
        _apply_quotas(registry, quotas, control_plane.machine.image)
        control_plane.add_listener(partial(self._changed, registry, quotas), ignores=COMMIT_RECORDS)
        self._audit_damage()
        resets = PasswordResets(self._fs, self._clock, settings, control_plane, self.audit)
        self._resets = start_loop("flyq-password-reset", resets.run)

    async def stop(self) -> None:
        """Stop, and wait until the audit log is written."""
        if self._timer is not None:
            self._timer.cancel()
        if self._resets is not None:
            self._resets.cancel()
            await asyncio.wait([self._resets])
        if self.oauth is not None:
            await self.oauth.stop()
        audit, self._audit = self._audit, None
        await asyncio.to_thread(self.isolation.close)
        if audit is not None:
            await asyncio.to_thread(audit.stop)

    def warn_of_anonymous_access(self) -> None:
        """Log it if clients on other machines need no login. Call this once the metadata is current."""
        if not self._settings.reachable or self.logins.requires_login():
            return
        if self._view().enabled:
            access = "ACLs allow the principal anonymous; see `flyq admin acls list`"
        else:
            access = "they have full access, because ACLs are not enforced; see docs/operations/security.md"
        _log.warning("this broker accepts anonymous clients from other machines: %s", access)

    def _snapshots(self) -> Iterator[Snapshot]:
        ages = {} if self.oauth is None else self.oauth.key_ages()
        yield metric_snapshot("flyq_oauth_keys_age_seconds", [((name,), age) for name, age in ages.items()])

    # -- event handlers -----------------------------------------------------------------------------------

    def _on_login(self, outcome: str, remote: str, name: str, detail: str = "") -> None:
        """Count and audit an outcome reported by `Logins`.

        The keys of `_LOGIN_METHODS` are the successful outcomes. `paused` means that the login was rate-limited.
        `detail` describes the credential, such as a token's issuer and subject.
        """
        # This outcome is not a login: a client was denied access to the metrics.
        if outcome == "metrics":
            self.audit(Event(DENIED, name, remote, "metrics", "metrics require the describe permission on the cluster"))
            return
        if outcome in ("ok", "previous_password", "refused", "paused"):
            self._metrics.login(outcome, remote, name)
        failed = outcome not in _LOGIN_METHODS
        about = ": ".join(filter(None, (_LOGIN_METHODS.get(outcome), detail)))
        self.audit(Event(LOGIN, name, remote, about, outcome if failed else ""))

    def audit_first_user(self, name: str) -> None:
        """Audit the creation of the cluster's first user. `name` is empty if there was nothing to create."""
        if name:
            self.audit(Event(CHANGE, about=f"cluster init: create user {name}, who may do everything"))

    def audit(self, event: Event) -> None:
        """Append an event to the audit log."""
        if self._audit is not None:
            self._audit.note(event)

    def _changed(
        self,
        registry: ConnectionRegistry,
        quotas: Quotas,
        before: MetadataImage,
        after: MetadataImage,
        records: tuple[Record, ...] | None,
    ) -> None:
        if after.security is not before.security:
            _apply_quotas(registry, quotas, after)

    def _audit_damage(self) -> None:
        """Audit each damaged or offline partition once. This polls, because many components can find damage."""
        with reporting_failures("flyq-damage-audit"):
            health_facts = self._health_facts()
            found = {
                *health_facts.damaged,
                *(f"{partition} is not served: {reason}" for partition, reason in health_facts.offline.items()),
            }
            for text in sorted(found - self._audited_damage):
                self.audit(Event(DAMAGE, about=text))
            self._audited_damage = found
        self._timer = asyncio.get_running_loop().call_later(_DAMAGE_POLL_SECONDS, self._audit_damage)


def _apply_quotas(registry: ConnectionRegistry, quotas: Quotas, image: MetadataImage) -> None:
    """Apply the quotas. Connections enforce them through the registry's `meter`; it is None if there are none."""
    quotas.use(image.security.quotas)
    registry.meter = quotas if quotas.any_configured else None


def _oauth_verifier(
    fs: FileSystem, cluster_ms: Callable[[], int], clock: Clock, settings: BrokerSettings
) -> OAuthVerifier | None:
    if not settings.oauth:
        return None
    # PyJWT and cryptography take time and memory to import.
    from flyq.broker.oauth.verifier import OAuthVerifier

    return OAuthVerifier(settings.oauth, fs, cluster_ms, clock.monotonic)
