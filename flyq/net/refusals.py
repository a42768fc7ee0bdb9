"""Recognizes the errors with which a broker refuses a client's connection or credentials."""

from __future__ import annotations

from ssl import SSLContext, SSLError

from flyq.host.clock import SystemClock
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable, FlyqError, NotAuthorized
from flyq.model.inputs.times import format_time_ms
from flyq.security.tls.port_tls import client_certificate

LOGIN_REFUSED = "login_refused"
"""The detail of a `BrokerUnreachable` from a broker that responded, but refused the credentials."""
CLOSED_AFTER_TLS = "closed_after_tls"
"""The detail of a `BrokerUnreachable` from a broker that may have refused a client certificate without an alert."""
LOGIN_REQUIRED = "authentication required"
LIMIT_REACHED = "the broker has reached its limit of"
"""How the message of a broker without a free connection starts. Clients match it, so it must not change."""
CONNECTION_LIMIT = "connection_limit"
"""The detail of a `NotReady` from such a broker."""

_CERTIFICATE_ALERTS = ("CERTIFICATE", "UNKNOWN_CA", "DECRYPT_ERROR")
_RENEW = "renew it, for example with `flyq admin certificates renew`"


def is_refusal(error: FlyqError) -> bool:
    """Return whether the credentials, or their absence, are the cause. A denied operation does not count."""
    if isinstance(error, NotAuthorized):
        return LOGIN_REQUIRED in error.message
    return isinstance(error, AuthenticationFailed) or LOGIN_REFUSED in error.details


async def certificate_refusal(address: str, context: SSLContext, error: BaseException | None) -> FlyqError | None:
    """Return an error if the client's certificate explains why a broker closed a new TLS connection with `error`.

    In TLS 1.3, the broker checks the certificate only after the client has finished its handshake. A reset can then
    discard its alert, so the certificate is examined too.
    """
    certificate = await in_own_thread(client_certificate, context)
    if certificate is not None and certificate.expires_ms <= SystemClock().wall_ms():
        expiry = format_time_ms(certificate.expires_ms)
        return AuthenticationFailed(
            f"{address}: the client certificate {certificate.path} expired at {expiry}; {_RENEW}"
        )
    reason = (getattr(error, "reason", None) or "") if isinstance(error, SSLError) else ""
    if reason.endswith("ALERT_CERTIFICATE_EXPIRED"):
        return AuthenticationFailed(f"{address}: the client certificate or its CA has expired; {_RENEW}")
    if "ALERT" in reason and any(alert in reason for alert in _CERTIFICATE_ALERTS):
        return BrokerUnreachable(
            f"{address}: the broker refused the client certificate ({reason}); check listen.client_authority",
            {LOGIN_REFUSED: True},
        )
    return None
