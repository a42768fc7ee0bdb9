"""Report a client certificate that a TLS handshake rejects, and tell the client if it has expired.

asyncio and uvloop close the connection without sending the alert that OpenSSL has prepared, so the client cannot know
the cause. Only the alert for expiry is sent: Kafka's Java client treats every alert as fatal, and other rejections can
be temporary, as during the replacement of a CA.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextvars import ContextVar

_CERTIFICATE_HAS_EXPIRED = 10
"""OpenSSL's verification code."""

_report: ContextVar[Callable[[str], None]] = ContextVar("report_rejected_certificate")


class _ReportingSslObject(ssl.SSLObject):
    _rejection: ssl.SSLCertVerificationError | None = None

    def do_handshake(self) -> None:
        if self._rejection is not None:
            raise self._rejection
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            if (report := _report.get(None)) is not None:
                report(f"the client certificate is invalid: {error.verify_message}")
            if error.verify_code != _CERTIFICATE_HAS_EXPIRED:
                raise
            self._rejection = ssl.SSLCertVerificationError(*error.args)
            # This makes the event loop send the alert. The handshake then fails when the client sends more or closes.
            raise ssl.SSLWantReadError from None


def report_rejection(context: ssl.SSLContext, report: Callable[[str], None]) -> None:
    """Call `report` with the reason if the handshake that this task starts next rejects a certificate."""
    context.sslobject_class = _ReportingSslObject
    _report.set(report)
