"""Interprets the errors of obstore, which gives their cause only as text. No I/O."""

from __future__ import annotations

import re

_STATUS = re.compile(r"non-2xx status code: ([0-9]{3})")
_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)")
_TLS_FAILURE = "kind: InvalidData"


def http_status(error: Exception) -> int | None:
    match = _STATUS.search(str(error))
    return int(match[1]) if match else None


def is_transient(error: Exception) -> bool:
    """Whether the same request may succeed later."""
    text, status = str(error), http_status(error)
    if status is not None:  # S3 reports a stalled upload as RequestTimeout, with status 400
        return status in (408, 429) or (status >= 500 and status != 501) or "<Code>RequestTimeout<" in text
    if "BadScheme" in text or (is_connect_failure(error) and _TLS_FAILURE in text):
        return False
    return any(sign in text for sign in ("HttpError", "InternalError", "SlowDown"))


def is_connect_failure(error: Exception) -> bool:
    return "kind: Connect," in str(error)


def summary(error: Exception) -> str:
    """Return obstore's message without its debug dump, and without query strings, which can hold a signature."""
    message, _, dump = str(error).partition("\n\nDebug source:")
    message = " ".join(re.sub(r"(https?://[^\s?]*)\?\S*", r"\1", message).split())
    message = re.sub(r", after [0-9]+ retries, max_retries: [0-9]+, retry_timeout: \w+", "", message)
    cause = _cause(dump)
    return f"{message} ({cause})" if cause else message


def panic_summary(error: BaseException) -> str | None:
    """Explain a Rust panic, whose class cannot be imported. Return None for any other error."""
    if type(error).__name__ != "PanicException":
        return None
    return (
        f"cannot build a request ({error}); check that the endpoint starts with https:// or http://, "
        "and that no credential ends with a line break"
    )


def _cause(dump: str) -> str:
    if certificate := _CERTIFICATE.search(dump):
        reason = certificate[1]
        if reason.startswith("NotValidForName"):
            return "the server's TLS certificate is not valid for the endpoint's host name"
        if reason.startswith(("Expired", "NotValidYet")):
            return "the server's TLS certificate has expired, or is not valid yet"
        if reason == "CaUsedAsEndEntity":
            return "the server's TLS certificate is a CA certificate; issue a server certificate from it"
        return f"the server's TLS certificate is not trusted: {reason}; set SSL_CERT_FILE to its CA certificate"
    if "BadScheme" in dump:
        return "for an http:// endpoint, set AWS_ALLOW_HTTP or AZURE_ALLOW_HTTP to true"
    if _TLS_FAILURE in dump and "kind: Connect," in dump:
        return "the TLS handshake failed; check that the endpoint uses TLS"
    if "TimedOut" in dump:
        return "timed out"
    causes = re.findall(r'message: "([^"]+)"', dump)  # such as "Connection refused"
    return causes[-1] if causes else ""
