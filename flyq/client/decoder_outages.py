"""Decides whether a deserializer failed because a service that it needs, such as a schema registry, is unavailable.

By default such a record is retried without limit, so an error that its own content can cause must not count. That
excludes a plain `OSError`, which decompressors and image libraries raise, and HTTP's 404 for an unknown schema.
"""

from __future__ import annotations

import errno
import socket
import ssl
from contextlib import suppress

from flyq.client.error_causes import with_causes
from flyq.client.retry import RetryDecision
from flyq.model.errors import RegistryUnavailable, UndecodableRecord

_RETRY_SECONDS = 1.0
MIN_RETRY_SECONDS = 0.1
"""Keeps unlimited retries from becoming a busy loop."""

NO_REGISTRY = "no_registry"
"""The detail of a `RegistryUnavailable` whose servers answer, but not as a registry."""

_NETWORK_ERRORS = (ConnectionError, TimeoutError, socket.gaierror, ssl.SSLError)
_NETWORK_ERRNOS = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL)
_HTTPX_ERRORS = ("NetworkError", "TimeoutException", "RemoteProtocolError", "ProxyError")
"""confluent-kafka uses httpx or httpx2, whose errors need not have an `OSError` as their cause."""
_HTTP_STATUSES = (401, 408, 429, 500, 502, 503, 504)


class SchemaUnavailable(Exception):
    """A schema codec lacks a record's schema, through no fault of the record. Decode it again after `seconds`.

    Attributes:
        is_pending: Whether the lookup is in progress. Every reader waits for it, so no application sees this.
        is_transient: Whether waiting is enough, as it is not for a refused login.
        is_absent: Whether the servers have no registry, like brokers of an earlier release.
    """

    def __init__(self, message: str, seconds: float, reason: BaseException | None) -> None:
        super().__init__(message)
        self.seconds = seconds
        self.is_pending = reason is None
        self.is_transient = reason is None or isinstance(reason, RegistryUnavailable)
        self.is_absent = isinstance(reason, RegistryUnavailable) and NO_REGISTRY in reason.details


def unavailable_schema(error: BaseException) -> SchemaUnavailable | None:
    """Return the cause of an `UndecodableRecord`, if it is of this kind."""
    cause = error.__cause__ if type(error) is UndecodableRecord else None
    return cause if type(cause) is SchemaUnavailable else None


def outage_delay(error: Exception, unrelated: BaseException | None = None) -> float | None:
    """Return the seconds after which to decode the record again, or None if `error` does not show an outage.

    `unrelated` is the exception that the reader was handling, which Python makes the context of any other.
    """
    if type(error) is SchemaUnavailable:
        return error.seconds
    with suppress(Exception):  # an exception's attributes are application code
        for cause in with_causes(error):
            if cause is unrelated and cause is not error:
                break
            if isinstance(cause, RetryDecision):
                return None if (seconds := cause._retry_seconds()) is None else max(seconds, MIN_RETRY_SECONDS)
            if _is_network_error(cause) or _http_status(cause) in _HTTP_STATUSES:
                return _RETRY_SECONDS
    return None


def _is_network_error(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return isinstance(error, _NETWORK_ERRORS) or error.errno in _NETWORK_ERRNOS
    return any(kind.__module__.startswith("httpx") and kind.__name__ in _HTTPX_ERRORS for kind in type(error).__mro__)


def _http_status(error: BaseException) -> object:
    """Return the status in an error of urllib, confluent-kafka, requests or httpx."""
    fields = vars(error)
    if type(error).__module__ == "urllib.error":
        return fields.get("code")
    return fields.get("http_status_code") or getattr(fields.get("response"), "status_code", None)
